//! Copies the agents' log lines into the trace.

use std::cell::Cell;
use std::fmt::{Debug, Write as _};
use std::sync::Once;

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{Interest, set_global_default};
use tracing::{Event, Metadata, Subscriber};

use super::scheduler::{polled, with};

thread_local! {
    static IS_RECORDED: Cell<bool> = const { Cell::new(false) };
}

/// Sets whether this thread's log lines are recorded.
pub(super) fn record(is_on: bool) {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| set_global_default(Log).expect("no other subscriber"));
    IS_RECORDED.set(is_on);
}

struct Log;

impl Subscriber for Log {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::sometimes()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn enabled(&self, _: &Metadata<'_>) -> bool {
        IS_RECORDED.get()
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = format!("n{}: {}", polled(), event.metadata().level());
        event.record(&mut |_: &Field, value: &dyn Debug| write!(line, " {value:?}").unwrap());
        with(|world| world.say(|| line));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
