//! Explains the errors for documents that are too large. Servers report only a bare error code for them, or just close the connection.

use howdah_member::dcs::{Refusal, Write};

/// The largest document that a store accepts with the default settings of its servers.
pub(super) struct SizeLimit {
    pub(super) bytes: usize,
    /// The store's name, for the message. `setting` says where the limit comes from.
    pub(super) store: &'static str,
    pub(super) setting: &'static str,
}

/// The approximate size of a request without its document, in bytes.
const REQUEST_OVERHEAD_BYTES: usize = 1024;

impl SizeLimit {
    /// Adds the limit to the error message if the write failed and the document is near or above the limit.
    pub(super) fn explain<T>(&self, key: &str, value: &str, written: Write<T>) -> Write<T> {
        if value.len() + REQUEST_OVERHEAD_BYTES <= self.bytes {
            return written;
        }
        let explained = |detail: &str| {
            let SizeLimit {
                bytes,
                store,
                setting,
            } = self;
            let size = value.len();
            format!("{key} has {size} bytes; {store} accepts up to {bytes} ({setting}): {detail}")
        };
        match written {
            Write::Refused(Refusal::Rejected(detail)) => {
                Write::Refused(Refusal::Rejected(explained(&detail)))
            }
            Write::Unknown(mut error) => {
                error.detail = explained(&error.detail);
                Write::Unknown(error)
            }
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use howdah_member::dcs::DcsError;

    use super::*;

    #[test]
    fn only_what_is_too_large_is_explained() {
        let limit = SizeLimit {
            bytes: 3000,
            store: "etcd",
            setting: "--max",
        };
        let rejected = || Write::<()>::Refused(Refusal::Rejected("413".to_owned()));
        let lost = || {
            Write::<()>::Unknown(DcsError {
                store: "etcd".to_owned(),
                detail: "closed".to_owned(),
                refuses: false,
            })
        };
        let refusal_text = |written| match written {
            Write::Refused(Refusal::Rejected(text)) => text,
            Write::Unknown(error) => error.detail,
            other => format!("{other:?}"),
        };
        let (long, short) = ("x".repeat(3000), "x".repeat(1000));
        for (written, detail) in [(rejected(), "413"), (lost(), "closed")] {
            assert_eq!(
                refusal_text(limit.explain("config", &long, written)),
                format!("config has 3000 bytes; etcd accepts up to 3000 (--max): {detail}")
            );
        }
        assert_eq!(
            refusal_text(limit.explain("config", &short, rejected())),
            "413"
        );
        assert_eq!(
            refusal_text(limit.explain("config", &long, Write::Done(()))),
            "Done(())"
        );
    }
}
