//! Runs the tasks. A task is a row of the [table](super::table), a condition and a step.
//!
//! A step is cancelled at its next await when the table or the condition no longer allows it. A step that fails or panics is repeated after a pause,
//! with the state that it has left.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_support::{causes, clock};
use tokio::task::{spawn_local, yield_now};
use tokio::time::{sleep, sleep_until};

use super::table::{Log, On, Task};
use super::{MemberView, ViewReceiver};
use crate::agent::log_dedup::LogDedup;

/// `check` names a task whose steps have failed over this time. A change of leader makes steps fail for a moment.
const LASTING_FAILURE: Duration = Duration::from_secs(30);

/// When a task takes its next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// At once, because the step itself waits.
    Now,
    After(Duration),
    /// After the loop's next turn.
    Turn,
    /// When the condition gives another value, or holds again after a break.
    Occasion,
    Never,
}

/// Starts a task, which runs while `condition` gives a value. The condition is evaluated after each turn. Needs a `LocalSet`.
pub fn start<K: PartialEq + 'static>(
    view: ViewReceiver,
    task: Task,
    condition: impl Fn() -> Option<K> + 'static,
    step: impl AsyncFnMut() -> anyhow::Result<Next> + 'static,
) {
    let (mut last, mut count) = (None, 0);
    let occasion = move || {
        let present = condition();
        count += u64::from(present != last);
        last = present;
        last.as_ref().map(|_| count)
    };
    Runner::start(view, task, Box::new(occasion), Box::new(step));
}

/// Starts a task that has a loop of its own. `work` is called again after a panic. Needs a `LocalSet`.
pub fn start_worker(view: ViewReceiver, task: Task, mut work: impl AsyncFnMut() + 'static) {
    let step = async move || {
        work().await;
        Ok(Next::Never)
    };
    Runner::start(view, task, Box::new(|| Some(0)), Box::new(step));
}

/// How each task has fared, by its name.
#[derive(Debug, Clone, Default)]
pub struct TaskResults(Arc<Mutex<BTreeMap<&'static str, TaskResult>>>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskResult {
    /// Since when every step has failed.
    pub failing_since: Option<Moment>,
    /// Why the last step has failed, if the failure lasts.
    lasting_failure: Option<String>,
    pub panics: u64,
}

impl TaskResult {
    /// Returns whether the failure lasts. Only a later step can show that, because some tasks take minutes to try again.
    fn fail(&mut self, line: &str, now: Moment) -> bool {
        let lasts = now.since(*self.failing_since.get_or_insert(now)) >= LASTING_FAILURE;
        self.lasting_failure = lasts.then(|| line.to_owned());
        lasts
    }
}

impl TaskResults {
    #[must_use]
    pub fn all(&self) -> BTreeMap<&'static str, TaskResult> {
        lock(&self.0).clone()
    }

    /// What `check` says about the tasks.
    #[must_use]
    pub fn advice(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, result) in self.all() {
            if result.panics > 0 {
                lines.push(format!("the task {name} has panicked, and was started again. That is a bug: report it with this member's log"));
            }
            if let Some(failure) = result.lasting_failure {
                let failure = causes::without_output(&failure);
                lines.push(format!("the task {name} keeps failing: {failure}"));
            }
        }
        lines
    }
}

impl PartialEq for TaskResults {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Hides the type of a step, so that the runner is compiled once.
trait Step {
    fn take(&mut self) -> LocalBoxFuture<'_, anyhow::Result<Next>>;
}

impl<F: AsyncFnMut() -> anyhow::Result<Next>> Step for F {
    fn take(&mut self) -> LocalBoxFuture<'_, anyhow::Result<Next>> {
        Box::pin(self())
    }
}

/// Gives a number that changes with the condition's value.
type Occasion = Box<dyn FnMut() -> Option<u64>>;

struct Runner {
    task: Task,
    step: Box<dyn Step>,
    view: ViewReceiver,
    logged: LogDedup,
}

impl Runner {
    fn start(view: ViewReceiver, task: Task, occasion: Occasion, step: Box<dyn Step>) {
        let logged = LogDedup::default();
        spawn_local(
            Runner {
                task,
                step,
                view,
                logged,
            }
            .run(occasion),
        );
    }

    async fn run(mut self, mut occasion: Occasion) {
        let (task, mut views) = (self.task, self.view.clone());
        let mut due =
            |view: &dyn MemberView| occasion().filter(|_| task.may_run(view, clock::now()));
        loop {
            self.clear_failure();
            let present = due(&*views.get_and_update());
            let changing = async {
                while due(&*views.get_and_update()) == present {
                    // A loop that hangs publishes no view, and the lease runs out all the same.
                    let left = views.get().leader_until().map(|it| clock::now().until(it));
                    tokio::select! {
                        biased;
                        changed = views.changed() => changed.ok()?,
                        () = sleep(left.unwrap_or_default()), if present.is_some() && task.on != On::Any => {}
                    }
                }
                Some(())
            };
            tokio::select! {
                biased;
                changed = changing => if changed.is_none() { return },
                () = self.take_steps(), if present.is_some() => return,
            }
        }
    }

    /// Returns when the task is done for good.
    async fn take_steps(&mut self) {
        let (name, mut retry) = (self.task.name, self.task.retry);
        loop {
            self.view.get_and_update();
            let next = match AssertUnwindSafe(self.step.take()).catch_unwind().await {
                Ok(Ok(next)) => next,
                Ok(Err(error)) => {
                    self.note_failure(causes::line(&error));
                    sleep(retry.step()).await;
                    continue;
                }
                Err(panic) => {
                    let (text, pause) = (text_of(&*panic), retry.step());
                    let seconds = pause.as_secs();
                    tracing::error!(
                        "the task {name} has panicked, and starts again in {seconds} s: {text}"
                    );
                    self.change_result(|it| {
                        it.panics += 1;
                        it.failing_since.get_or_insert_with(clock::now);
                    });
                    sleep(pause).await;
                    // A worker's step does not return, so only another panic shows that it still fails.
                    self.clear_failure();
                    continue;
                }
            };
            retry.reset();
            self.clear_failure();
            match next {
                Next::Now => yield_now().await,
                Next::After(pause) => sleep_until(clock::beat(pause)).await,
                Next::Turn if self.view.changed().await.is_ok() => {}
                Next::Occasion => pending().await,
                Next::Turn | Next::Never => return,
            }
        }
    }

    fn clear_failure(&mut self) {
        self.logged.forget();
        self.change_result(|it| (it.failing_since, it.lasting_failure) = (None, None));
    }

    fn note_failure(&mut self, line: String) {
        let lasts = self.change_result(|it| it.fail(&line, clock::now()));
        let warns = lasts || self.task.log == Log::AtOnce;
        match warns && self.logged.is_new_line(&line) {
            true => tracing::warn!(task = self.task.name, "{line}"),
            false => tracing::debug!(task = self.task.name, "{line}"),
        }
    }

    fn change_result<T>(&self, change: impl FnOnce(&mut TaskResult) -> T) -> T {
        let view = self.view.get();
        change(lock(&view.tasks().0).entry(self.task.name).or_default())
    }
}

fn text_of(panic: &dyn Any) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted
        .or(panic.downcast_ref::<&str>().copied())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_advice_once_a_much_later_step_has_failed_too() {
        let (results, begin) = (TaskResults::default(), clock::now());
        let fail = |after| {
            lock(&results.0)
                .entry("defaults")
                .or_default()
                .fail("no room", begin + after)
        };
        assert!(!fail(Duration::ZERO) && !fail(LASTING_FAILURE / 2));
        assert!(results.advice().is_empty());
        assert!(fail(LASTING_FAILURE));
        assert_eq!(
            results.advice(),
            ["the task defaults keeps failing: no room"]
        );
    }
}
