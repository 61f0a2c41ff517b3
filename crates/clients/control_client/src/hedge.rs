//! Sends an idempotent request to whichever controller answers.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

/// A controller that has not answered after this long may be frozen or partitioned, so the next one is asked as well.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_millis(300);

/// Asks the controllers in order until one succeeds or fails with an error that `is_final`. Returns the last error
/// otherwise, and none if there is no controller. The caller limits the time.
pub async fn first_success<'a, T, E, F>(
    controllers: &'a [String],
    ask: impl Fn(&'a String) -> F,
    is_final: impl Fn(&E) -> bool,
) -> Option<Result<T, E>>
where
    F: Future<Output = Result<T, E>>,
{
    let (mut waiting, mut running, mut last) = (controllers.iter(), FuturesUnordered::new(), None);
    loop {
        running.extend(waiting.next().map(&ask));
        tokio::select! {
            answer = running.next() => match answer {
                None => return last,
                Some(Err(error)) if !is_final(&error) => last = Some(Err(error)),
                answer => return answer,
            },
            () = tokio::time::sleep(HEDGE_DELAY), if waiting.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_frozen_or_failing_controller_is_passed_over() {
        let ask = async |name: &String| match name.as_str() {
            "frozen" => std::future::pending().await,
            "good" => Ok(()),
            error => Err(error.to_owned()),
        };
        for (controllers, expected) in [
            (&["frozen", "dead", "good"][..], Some(Ok(()))),
            (&["frozen", "final", "good"], Some(Err("final".to_owned()))),
            (&["dead", "gone"], Some(Err("gone".to_owned()))),
            (&[], None),
        ] {
            let controllers: Vec<String> = controllers.iter().map(|name| (*name).to_owned()).collect();
            assert_eq!(
                first_success(&controllers, &ask, |error| error == "final").await,
                expected
            );
        }
    }
}
