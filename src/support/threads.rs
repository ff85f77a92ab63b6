//! The threads for calls that may block.

use std::io;

/// The limit on threads for blocking calls, which are created on demand. The C library resolves names on them, and a silent name server blocks
/// one for up to 20 s. Several lookups a second of a lost member's name must leave threads for disk access and for other names.
pub const BLOCKING_THREADS: usize = 512;

/// Runs file operations on a thread that may block, with a clone of `subject`.
///
/// # Errors
/// Fails if `work` does, or if it panics.
pub async fn spawn_blocking_with<S: Clone + Send + 'static, T: Send + 'static>(
    subject: &S,
    work: impl FnOnce(&S) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let subject = subject.clone();
    tokio::task::spawn_blocking(move || work(&subject)).await?
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    #[test]
    fn name_servers_that_say_nothing_hold_up_no_disk() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder
            .enable_all()
            .max_blocking_threads(super::BLOCKING_THREADS);
        let runtime = builder.build().unwrap();
        let (answer, silence) = channel::<()>();
        let silence = std::sync::Arc::new(std::sync::Mutex::new(silence));
        // Two members are asked twice a second, and each lookup takes 20 s.
        for _ in 0..80 {
            let silence = silence.clone();
            runtime.spawn_blocking(move || silence.lock().unwrap().recv());
        }
        let write = runtime.spawn_blocking(|| "written");
        let written =
            runtime.block_on(async { tokio::time::timeout(Duration::from_secs(10), write).await });
        drop(answer);
        assert_eq!(written.expect("a thread is free").unwrap(), "written");
    }
}
