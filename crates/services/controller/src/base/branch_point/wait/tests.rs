use super::*;

/// The WAL grows from 10 to 30. Returns the commit LSN that a wait for 20 finds, and its whole seconds.
async fn wait(flushed_ms: u128, committed_ms: u128) -> (Option<u64>, u64) {
    let began = Instant::now();
    let lsn = |ms| Lsn(if began.elapsed().as_millis() < ms { 10 } else { 30 });
    let poll = || {
        let (known, possible) = (lsn(committed_ms), lsn(flushed_ms));
        std::future::ready(Ok((Head { known, possible }, Reports::new())))
    };
    let timeline = TimelineId::from_slice(&[1; 16]).unwrap();
    let found = committed_head(poll, timeline, Some(Lsn(20))).await;
    (
        found.ok().map(|(head, _)| head.known.0),
        began.elapsed().as_secs(),
    )
}

#[tokio::test(start_paused = true)]
async fn an_lsn_gets_limited_time_to_be_flushed_and_committed() {
    assert_eq!(wait(600, 700).await, (Some(30), 0));
    assert_eq!(wait(1000, 3000).await, (Some(30), 3));
    assert_eq!(wait(9000, 9000).await, (Some(10), 2));
    assert_eq!(wait(0, 9000).await, (None, 5));
}
