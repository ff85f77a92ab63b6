//! Text files as editors save them: UTF-8 with a byte-order mark or without, UTF-16 with one.

use std::io::{Error, ErrorKind, Read};
use std::path::Path;

/// The most that is read of a file.
pub(crate) const MAX_BYTES: usize = 16 << 20;

/// The text of a file that a person has written, without its byte-order mark.
///
/// # Errors
/// Fails if the file cannot be read, is too large or is not text. For invalid UTF-8 the error names the line.
pub fn read(path: &Path) -> std::io::Result<String> {
    read_from(std::fs::File::open(path)?)
}

/// Like [`read`], for a stream.
pub fn read_from(source: impl Read) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    source.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_BYTES {
        return Err(Error::new(
            ErrorKind::FileTooLarge,
            format!("is larger than {} MB", MAX_BYTES >> 20),
        ));
    }
    decode(bytes)
}

/// Like [`read`], for bytes that have been read already.
///
/// # Errors
/// Fails if the bytes are not text. For invalid UTF-8 the error names the line.
pub fn decode(bytes: Vec<u8>) -> std::io::Result<String> {
    into_text(bytes).map_err(|reason| Error::new(ErrorKind::InvalidData, reason))
}

fn into_text(bytes: Vec<u8>) -> Result<String, String> {
    let wide = |bytes: &[u8], read: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let units: Vec<u16> = pairs.iter().copied().map(read).collect();
        match String::from_utf16(&units) {
            Ok(text) if rest.is_empty() => Ok(text),
            _ => Err("is damaged UTF-16; save it as UTF-8".to_owned()),
        }
    };
    match bytes.as_slice() {
        [0xFF, 0xFE, text @ ..] => wide(text, u16::from_le_bytes),
        [0xFE, 0xFF, text @ ..] => wide(text, u16::from_be_bytes),
        _ => match String::from_utf8(bytes) {
            Ok(text) => Ok(text
                .strip_prefix('\u{feff}')
                .map(str::to_owned)
                .unwrap_or(text)),
            Err(error) => {
                let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
                let line = valid.iter().filter(|byte| **byte == b'\n').count() + 1;
                Err(format!("is not UTF-8 in line {line}; save it as UTF-8"))
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_refused() {
        let error = read(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.to_string(), "is larger than 16 MB");
    }

    #[test]
    fn marks_are_no_text() {
        let text = "näme: €\n";
        let wide = |read: fn(u16) -> [u8; 2]| -> Vec<u8> {
            let units = "\u{feff}".encode_utf16().chain(text.encode_utf16());
            units.flat_map(read).collect()
        };
        for bytes in [
            text.as_bytes().to_vec(),
            format!("\u{feff}{text}").into_bytes(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
        ] {
            assert_eq!(into_text(bytes).as_deref(), Ok(text));
        }
    }

    #[test]
    fn what_is_no_text_is_named_with_its_line() {
        for (bytes, reason) in [
            (
                &b"a: 1\nb: \xe4\n"[..],
                "is not UTF-8 in line 2; save it as UTF-8",
            ),
            (&b"\xff\xfea"[..], "is damaged UTF-16; save it as UTF-8"),
        ] {
            assert_eq!(into_text(bytes.to_vec()), Err(reason.to_owned()));
        }
    }
}
