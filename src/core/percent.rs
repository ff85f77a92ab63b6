//! Percent-encoding, as in URLs and forms (RFC 3986 §2.1).

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Everything but the unreserved characters (RFC 3986 §2.3).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Encodes one name or value.
pub fn encoded(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Encodes a path of several segments, leaving the slashes as they are.
pub fn path_encoded(text: &str) -> String {
    const RESERVED_IN_PATHS: &AsciiSet = &RESERVED.remove(b'/');
    utf8_percent_encode(text, RESERVED_IN_PATHS).to_string()
}

/// Decodes text. A `%` that starts no valid escape stays as it is, and invalid UTF-8 is replaced.
pub fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Decodes a part of a query, where `+` is a space.
pub fn query_decoded(text: &str) -> String {
    decoded(&text.replace('+', " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_encoded_is_decoded_to_itself() {
        for text in ["", "plain", "a b/c?d=e&f%20g", "pässword:@+"] {
            assert_eq!(decoded(&encoded(text)), text);
            assert_eq!(query_decoded(&path_encoded(text)), text);
        }
        assert_eq!(encoded("a /-._~"), "a%20%2F-._~");
        assert_eq!(path_encoded("a /b"), "a%20/b");
        assert_eq!(decoded("50%+%zz%2"), "50%+%zz%2");
        assert_eq!(query_decoded("%zz+%C3%A4"), "%zz ä");
    }
}
