//! Failures that a busy machine cannot excuse. nextest repeats a failed test, but one that has broken a safety rule fails in each later attempt too.

use std::path::PathBuf;

use crate::containers::docker::setting;

/// The safety invariants of ARCHITECTURE.md that tests with real servers check.
#[derive(Debug, Clone, Copy)]
pub enum Rule {
    OneWriter,
    /// What a client was told is safe stays, and nothing that it was not told about comes back.
    Kept,
}

impl Rule {
    /// Runs assertions or waits, of which any failure means that this rule is broken.
    pub fn check<T>(self, judging: impl FnOnce() -> T) -> T {
        self.check_with(record_of_test(), judging)
    }

    fn check_with<T>(self, record: Option<PathBuf>, judging: impl FnOnce() -> T) -> T {
        struct Watch(Rule, Option<PathBuf>);

        impl Drop for Watch {
            fn drop(&mut self) {
                if std::thread::panicking() {
                    println!("broken safety rule: {:?}", self.0);
                    if let Some(record) = &self.1 {
                        std::fs::write(record, "").unwrap();
                    }
                }
            }
        }

        assert!(
            !record.as_ref().is_some_and(|it| it.exists()),
            "an earlier attempt of this test has broken a safety rule"
        );
        let _watch = Watch(self, record);
        judging()
    }
}

/// The file that tells the later attempts of this test, which are other processes of the same run of nextest.
fn record_of_test() -> Option<PathBuf> {
    let [run, suite, test] =
        ["RUN_ID", "BINARY_ID", "TEST_NAME"].map(|it| setting(&format!("NEXTEST_{it}")));
    let name = format!("howdah-broken-rule-{}-{}-{}", run?, suite?, test?);
    Some(std::env::temp_dir().join(name))
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    fn only_a_broken_rule_fails_the_next_attempt() {
        let folder = tempfile::tempdir().unwrap();
        let attempt = |holds: bool, fails_later: bool| {
            let record = Some(folder.path().join("record"));
            let test = || {
                Rule::Kept.check_with(record, || assert!(holds));
                assert!(!fails_later);
            };
            catch_unwind(test).is_ok()
        };
        assert!(!attempt(true, true));
        assert!(attempt(true, false));
        assert!(!attempt(false, false));
        assert!(!attempt(true, false));
    }
}
