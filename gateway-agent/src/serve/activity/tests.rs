use std::assert_matches;

use super::*;
use crate::{
    limits::{BODY_IDLE, HEADER_READ_TIMEOUT, KEEP_ALIVE_IDLE},
    serve::frame_limit::FrameLimit,
};

const SECOND: Duration = Duration::from_secs(1);

fn activity(http2: bool) -> Rc<Activity> {
    Rc::new(Activity::new(
        http2,
        Instant::now(),
        Arc::default(),
        RequestLimit::default(),
    ))
}

async fn after(activity: &Activity, time: Duration) -> Health {
    tokio::time::advance(time).await;
    activity.check(Instant::now())
}

async fn is_fine(activity: &Activity, time: Duration) -> bool {
    let health = after(activity, time).await;
    matches!(health, Health::Fine(_) | Health::Resting(_))
}

#[tokio::test(start_paused = true)]
async fn a_first_request_must_come_in_time() {
    let activity = activity(false);
    assert!(is_fine(&activity, HEADER_READ_TIMEOUT / 2).await);
    assert_eq!(
        after(&activity, HEADER_READ_TIMEOUT / 2).await,
        Health::Late
    );
}

#[tokio::test(start_paused = true)]
async fn a_request_may_run_for_as_long_as_it_likes() {
    let activity = activity(false);
    let running = RunningRequest::new(&activity);
    assert!(is_fine(&activity, 10 * KEEP_ALIVE_IDLE).await);
    drop(running);
    assert!(is_fine(&activity, KEEP_ALIVE_IDLE - SECOND).await);
    assert_eq!(after(&activity, SECOND).await, Health::Idle);
}

#[tokio::test(start_paused = true)]
async fn a_header_that_has_begun_must_end_in_time() {
    let activity = activity(false);
    drop(RunningRequest::new(&activity));
    after(&activity, HEADER_READ_TIMEOUT).await;
    activity.in_half_a_header(true);
    assert!(is_fine(&activity, HEADER_READ_TIMEOUT / 2).await);
    // Sending an occasional byte does not extend the header timeout.
    activity.in_half_a_header(true);
    assert_eq!(
        after(&activity, HEADER_READ_TIMEOUT / 2).await,
        Health::Late
    );
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_body_goes_on_after_its_answer_is_not_over() {
    for http2 in [false, true] {
        let activity = activity(http2);
        drop(RunningRequest::new(&activity));
        for _ in 0..10 {
            activity.in_body(true);
            assert!(is_fine(&activity, BODY_IDLE - SECOND).await);
        }
        let (pause, over) = if http2 {
            // Over HTTP/2, one stalled stream does not close the whole connection.
            (KEEP_ALIVE_IDLE, Health::Idle)
        } else {
            (BODY_IDLE, Health::Dead)
        };
        assert_eq!(after(&activity, pause - BODY_IDLE + SECOND).await, over);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_whose_body_is_not_passed_on_yet_does_not_rest() {
    let activity = activity(false);
    drop(RunningRequest::new(&activity));
    activity.holds_body(true);
    assert_matches!(after(&activity, 2 * REST_AFTER).await, Health::Fine(_));
    activity.holds_body(false);
    assert_matches!(after(&activity, SECOND).await, Health::Resting(_));
}

#[tokio::test(start_paused = true)]
async fn http_2_may_idle_and_ping() {
    let activity = activity(true);
    drop(RunningRequest::new(&activity));
    activity.in_half_a_header(false);
    activity.in_body(false);
    assert!(is_fine(&activity, KEEP_ALIVE_IDLE - SECOND).await);
    assert_eq!(after(&activity, SECOND).await, Health::Idle);
}

#[tokio::test(start_paused = true)]
async fn http_2_may_connect_ahead_of_need() {
    let activity = activity(true);
    let before = KEEP_ALIVE_IDLE - SECOND;
    assert!(is_fine(&activity, before).await);
    assert_eq!(after(&activity, SECOND).await, Health::Idle);
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_does_not_idle_while_it_takes_the_rest_of_an_answer() {
    let activity = activity(false);
    drop(RunningRequest::new(&activity));
    let slow = BODY_IDLE - SECOND;
    for _ in 0..10 {
        activity.wrote(None);
        assert!(is_fine(&activity, slow).await);
        activity.wrote(Some(LEAST_PROGRESS));
    }
    assert!(is_fine(&activity, KEEP_ALIVE_IDLE - SECOND).await);
    assert_eq!(after(&activity, SECOND).await, Health::Idle);
}

#[tokio::test(start_paused = true)]
async fn a_client_must_take_what_we_write() {
    let activity = activity(false);
    let _running = RunningRequest::new(&activity);
    activity.wrote(None);
    assert!(is_fine(&activity, BODY_IDLE - SECOND).await);
    activity.wrote(Some(LEAST_PROGRESS));
    activity.wrote(None);
    assert!(is_fine(&activity, BODY_IDLE - SECOND).await);
    activity.wrote(None);
    assert_eq!(after(&activity, SECOND).await, Health::Dead);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_takes_a_byte_now_and_then_has_no_more_time() {
    let activity = activity(false);
    let _running = RunningRequest::new(&activity);
    for _ in 1..BODY_IDLE.as_secs() {
        activity.wrote(None);
        assert!(is_fine(&activity, SECOND).await);
        activity.wrote(Some(1));
    }
    // Time during which the agent has nothing to write does not count against the client.
    assert!(is_fine(&activity, BODY_IDLE).await);
    activity.wrote(None);
    assert_eq!(after(&activity, SECOND).await, Health::Dead);
}

#[tokio::test(start_paused = true)]
async fn it_is_known_when_to_look_again() {
    let activity = activity(false);
    let accepted = Instant::now();
    let soon = || Health::Fine(Instant::now() + REST_AFTER);
    assert_eq!(activity.check(accepted), soon());
    let late = HEADER_READ_TIMEOUT - SECOND;
    let limit = accepted + HEADER_READ_TIMEOUT;
    assert_eq!(after(&activity, late).await, Health::Fine(limit));
    let running = RunningRequest::new(&activity);
    assert_eq!(activity.check(Instant::now()), soon());
    activity.wrote(None);
    tokio::time::advance(BODY_IDLE - SECOND).await;
    let unread = Health::Fine(Instant::now() + SECOND);
    assert_eq!(activity.check(Instant::now()), unread);
    drop(running);
}

#[tokio::test(start_paused = true)]
async fn half_a_header_behind_a_request_has_its_time_from_the_answer_on() {
    let activity = activity(false);
    let running = RunningRequest::new(&activity);
    activity.in_half_a_header(true);
    assert!(is_fine(&activity, KEEP_ALIVE_IDLE).await);
    drop(running);
    assert!(is_fine(&activity, HEADER_READ_TIMEOUT - SECOND).await);
    activity.in_half_a_header(false);
    assert!(is_fine(&activity, SECOND).await, "the rest of it came");
    activity.in_half_a_header(true);
    assert_eq!(after(&activity, HEADER_READ_TIMEOUT).await, Health::Late);
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_requests_rests_until_it_idles_for_too_long() {
    let activity = activity(false);
    assert_matches!(after(&activity, REST_AFTER).await, Health::Fine(_));
    drop(RunningRequest::new(&activity));
    let answered = Instant::now();
    assert_eq!(
        activity.check(answered),
        Health::Fine(answered + REST_AFTER),
        "it is looked at again as soon as it may rest"
    );
    let until = Health::Resting(answered + KEEP_ALIVE_IDLE);
    assert_eq!(after(&activity, REST_AFTER).await, until);
    activity.wrote(None);
    let unread = after(&activity, REST_AFTER).await;
    assert_matches!(unread, Health::Fine(_), "it has bytes to take");
}

/// Simple clients update both flow-control windows after every frame, and may add a PING to measure
/// bandwidth.
#[test]
fn updates_of_both_windows_for_each_frame_of_a_download_are_no_flood() {
    let frame = |kind, payload: &[u8]| {
        let head = [0, 0, payload.len() as u8, kind, 0, 0, 0, 0, 0];
        [&head, payload].concat()
    };
    let update = frame(8, &[0, 0, 64, 0]);
    let taken = [update.clone(), update, frame(6, &[0; 8])].concat();
    let activity = activity(true);
    let running = RunningRequest::new(&activity);
    let now = Instant::now();
    let mut meter = FrameLimit::new(now, None);
    meter.read_all(&mut [0; 24], now, 0).expect("a preface");
    for piece in [64 << 10, 16 << 10, 10] {
        for _ in 0..10_000 {
            running.polled(Some(piece));
            let frames = piece.div_ceil(8 << 10);
            let read = meter.read_all(&mut taken.repeat(frames), now, activity.take_progress());
            read.expect("the client only takes its answer");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_time_for_a_last_request_begins_when_a_slow_reader_has_its_answer() {
    let activity = activity(false);
    let drain = Instant::now();
    let is_late_after = async |time| {
        tokio::time::advance(time).await;
        activity.last_request_is_late(drain, Instant::now())
    };
    let running = RunningRequest::new(&activity);
    assert!(!is_late_after(LAST_REQUEST).await);
    drop(running);
    activity.wrote(None);
    assert!(!is_late_after(LAST_REQUEST).await);
    activity.wrote(Some(LEAST_PROGRESS));
    assert!(!is_late_after(LAST_REQUEST / 2).await);
    assert!(is_late_after(LAST_REQUEST / 2).await);
}
