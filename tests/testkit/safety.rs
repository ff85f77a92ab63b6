//! Failures that a busy machine cannot excuse. `tests/tier.sh` fails a run that has seen one, even if the test passes when it is repeated.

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
        struct Watch(Rule);

        impl Drop for Watch {
            fn drop(&mut self) {
                if std::thread::panicking() {
                    println!("broken safety rule: {:?}", self.0);
                }
            }
        }

        let _watch = Watch(self);
        judging()
    }
}
