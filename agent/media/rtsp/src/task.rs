//! Collects the results of subtasks without hiding their panics.

use tokio::task::JoinError;

/// Returns a subtask's output, or `None` if it was aborted.
///
/// # Panics
///
/// Resumes the subtask's panic. Otherwise its parent would wait forever for the result.
pub fn output<T>(joined: Result<T, JoinError>) -> Option<T> {
    match joined {
        Ok(output) => Some(output),
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[should_panic = "in the subtask"]
    async fn panic_reaches_the_parent_but_an_abort_does_not() {
        let aborted = tokio::spawn(std::future::pending::<()>());
        aborted.abort();
        assert_eq!(output(aborted.await), None);

        output::<()>(tokio::spawn(async { panic!("in the subtask") }).await);
    }
}
