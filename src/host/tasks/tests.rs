//! The runner, with the view that the loop publishes.

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use howdah_core::types::{MemberName, PgState, Role};
use howdah_member::task::{self, Next, Task, ViewReceiver};
use howdah_support::clock;
use howdah_view::node::{NodeView, ViewSender};
use tokio::sync::{mpsc, watch};
use tokio::task::LocalSet;

const HOUR: Duration = Duration::from_secs(3600);

fn primary(lease: Duration) -> ViewSender {
    let mut view = NodeView::starting(MemberName::new("a").unwrap(), "demo", clock::now());
    (view.role, view.state) = (Role::Primary, PgState::Running);
    view.leader_until = Some(clock::now() + lease);
    watch::Sender::new(Arc::new(view))
}

fn publish(view: &ViewSender, change: impl FnOnce(&mut NodeView)) {
    view.send_modify(|it| change(Arc::make_mut(it)));
}

fn follow(view: &ViewSender) -> ViewReceiver {
    ViewReceiver::new(view.subscribe())
}

type Events = mpsc::UnboundedReceiver<&'static str>;

/// Starts a task whose step never ends, and that says when it begins and when it is cancelled.
fn endless(view: &ViewSender, task: Task, condition: impl Fn() -> Option<u32> + 'static) -> Events {
    struct Cancelled<'a>(&'a mpsc::UnboundedSender<&'static str>);
    impl Drop for Cancelled<'_> {
        fn drop(&mut self) {
            let _ = self.0.send("cancelled");
        }
    }
    let (sender, events) = mpsc::unbounded_channel();
    task::start(follow(view), task, condition, async move || {
        sender.send("begun")?;
        let _cancelled = Cancelled(&sender);
        pending().await
    });
    events
}

async fn run(test: impl Future<Output = ()>) {
    let limited = tokio::time::timeout(Duration::from_secs(30), test);
    LocalSet::new().run_until(limited).await.unwrap();
}

#[tokio::test]
async fn a_pause_cancels_only_the_tasks_that_the_table_bars() {
    run(async {
        let view = primary(HOUR);
        let mut barred = endless(&view, Task::STATISTICS, || Some(0));
        let mut other = endless(&view, Task::COPY_WAL, || Some(0));
        assert_eq!(barred.recv().await, Some("begun"));
        assert_eq!(other.recv().await, Some("begun"));
        publish(&view, |it| it.settings.pause = true);
        assert_eq!(barred.recv().await, Some("cancelled"));
        publish(&view, |it| it.settings.pause = false);
        assert_eq!(barred.recv().await, Some("begun"));
        assert!(other.is_empty());
    })
    .await;
}

#[tokio::test]
async fn the_end_of_the_lease_cancels_a_step_although_the_loop_hangs() {
    run(async {
        let view = primary(Duration::from_secs(2));
        let mut leading = endless(&view, Task::POOLER_ROLE, || Some(0));
        let mut anywhere = endless(&view, Task::LOCALES, || Some(0));
        assert_eq!(leading.recv().await, Some("begun"));
        assert_eq!(leading.recv().await, Some("cancelled"));
        assert!(!view.borrow().is_leader(clock::now()));
        assert_eq!(anywhere.recv().await, Some("begun"));
        assert!(anywhere.is_empty());
    })
    .await;
}

#[tokio::test]
async fn another_value_of_the_condition_begins_the_step_again() {
    run(async {
        let (view, value) = (primary(HOUR), Rc::new(Cell::new(Some(1))));
        let seen = Rc::clone(&value);
        let mut events = endless(&view, Task::LOCALES, move || seen.get());
        assert_eq!(events.recv().await, Some("begun"));
        for (next, expected) in [
            (Some(2), &["cancelled", "begun"][..]),
            (None, &["cancelled"]),
            (Some(2), &["begun"]),
        ] {
            value.set(next);
            publish(&view, |_| {});
            for event in expected {
                assert_eq!(events.recv().await, Some(*event));
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_worker_that_panics_is_started_again_and_named() {
    run(async {
        let (view, (sender, mut starts)) = (primary(HOUR), mpsc::unbounded_channel());
        let mut count = 0;
        task::start_worker(follow(&view), Task::BACKUPS, async move || {
            count += 1;
            sender.send(count).unwrap();
            assert!(count > 1, "planted");
            pending().await
        });
        assert_eq!(starts.recv().await, Some(1));
        let tasks = view.borrow().tasks.clone();
        assert!(tasks.all()["backups"].failing_since.is_some());
        assert_eq!(starts.recv().await, Some(2));
        let result = &tasks.all()["backups"];
        assert_eq!((result.panics, result.failing_since), (1, None));
        assert!(tasks.advice()[0].contains("the task backups has panicked"));
    })
    .await;
}

#[tokio::test]
async fn a_step_that_fails_is_repeated_and_a_success_ends_the_failure() {
    run(async {
        let (view, (sender, mut steps)) = (primary(HOUR), mpsc::unbounded_channel());
        let mut count = 0;
        let step = async move || {
            count += 1;
            sender.send(count)?;
            anyhow::ensure!(count > 1, "no room");
            Ok(Next::Occasion)
        };
        task::start(follow(&view), Task::DEFAULTS, || Some(()), step);
        assert_eq!(steps.recv().await, Some(1));
        let tasks = view.borrow().tasks.clone();
        assert!(tasks.all()["defaults"].failing_since.is_some());
        assert!(tasks.advice().is_empty());
        assert_eq!(steps.recv().await, Some(2));
        assert_eq!(tasks.all()["defaults"].failing_since, None);
    })
    .await;
}
