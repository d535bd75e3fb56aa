//! Hedged questions. One that is sent while the lead changes hands is dropped by everybody, though the next leader may be there
//! milliseconds later: so it is sent again while its answer is waited for. Only for cheap questions that change nothing.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::timeout;

/// Until it is sent for the second time; twice as long until each further time.
const FIRST: Duration = Duration::from_millis(150);

/// What comes first of asking, again and again. `ask` has a deadline of its own, and so that of its first call holds.
pub async fn hedged<F: Future>(ask: impl Fn() -> F) -> F::Output {
    let (mut asked, mut pause) = (FuturesUnordered::new(), FIRST);
    loop {
        asked.push(ask());
        if let Ok(Some(answer)) = timeout(pause, asked.next()).await {
            return answer;
        }
        pause = pause.saturating_mul(2);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(2);

    /// Whether there is an answer, and when, where questions are dropped for so long.
    async fn asked(dropped: Duration) -> (bool, Duration) {
        let begun = Instant::now();
        let ask = || async {
            let is_heard = begun.elapsed() >= dropped;
            if !is_heard {
                sleep(DEADLINE).await;
            }
            is_heard
        };
        (hedged(ask).await, begun.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_dropped_question_costs_a_moment_and_silence_no_more_than_the_deadline() {
        assert_eq!(asked(Duration::ZERO).await, (true, Duration::ZERO));
        assert_eq!(asked(FIRST / 2).await, (true, FIRST));
        assert_eq!(asked(DEADLINE * 9).await, (false, DEADLINE));
    }
}
