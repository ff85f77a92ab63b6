//! Takes failsafe requests out of the API's commands, because they must be answered even while the loop waits for the store.

use howdah_member::agent::Responder;
use howdah_view::node::{Command, CommandReceiver};
use tokio::sync::mpsc;

/// Spawns the task that answers failsafe requests and releases. It forwards all other commands to the returned receiver.
pub(in crate::host) fn spawn_responder(
    mut commands: CommandReceiver,
    responder: Responder,
) -> CommandReceiver {
    let (sender, receiver) = mpsc::channel(64);
    tokio::spawn(async move {
        while let Some(command) = commands.recv().await {
            let command = match command {
                Command::FailsafePing { ping, reply } => {
                    let (responder, sender) = (responder.clone(), sender.clone());
                    let answering = async move {
                        let (answer, first) = responder.answer(ping).await;
                        if reply.send(answer).is_err() {
                            tracing::debug!(
                                "the requester is no longer waiting for the failsafe answer"
                            );
                        }
                        if first {
                            forward(&sender, Command::Wake);
                        }
                    };
                    // The store may be slow, and other commands must not wait for it.
                    tokio::spawn(answering);
                    continue;
                }
                Command::FailsafeRelease { release, reply } => {
                    let released = responder.release(&release);
                    if reply.send(released).is_err() {
                        tracing::debug!(
                            "the requester is no longer waiting for the answer to a release"
                        );
                    }
                    if !released {
                        continue;
                    }
                    Command::Wake
                }
                other => other,
            };
            if !forward(&sender, command) {
                return;
            }
        }
    });
    receiver
}

/// Forwards a command without waiting, so that a busy loop does not delay the next failsafe request. Returns `false` if the loop has ended.
fn forward(sender: &mpsc::Sender<Command>, command: Command) -> bool {
    match sender.try_send(command) {
        Ok(()) | Err(mpsc::error::TrySendError::Full(Command::Wake)) => true,
        Err(mpsc::error::TrySendError::Full(_)) => {
            tracing::warn!("too many requests are waiting for the agent; dropping one");
            true
        }
        Err(mpsc::error::TrySendError::Closed(_)) => false,
    }
}
