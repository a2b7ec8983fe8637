use super::*;
use std::time::Duration;

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    let head = [length[1], length[2], length[3], kind, flags, 0, 0, 0, 1];
    [&head, payload].concat()
}

fn started(now: Instant) -> FrameLimit {
    let mut meter = FrameLimit::new(now, None);
    meter
        .read_all(&mut [0; PREFACE as usize], now, 0)
        .expect("a start");
    meter
}

/// Returns how many copies of `frame` a peer may send in one burst.
fn burst(frame: &[u8]) -> u32 {
    burst_after(0, frame)
}

/// Returns how many copies of `frame` a peer may send in one burst, after the agent has sent
/// `answers` frames and the connection has been idle for a long time.
fn burst_after(answers: u32, frame: &[u8]) -> u32 {
    let mut meter = started(Instant::now());
    let now = meter.paid + Duration::from_secs(3600);
    meter.earn(now, answers);
    let mut count = 0;
    while meter.read_all(&mut frame.to_vec(), now, 0).is_ok() {
        count += 1;
        assert!(count <= MAX_POINTS + MAX_SAVED, "there is a limit");
    }
    count
}

/// Returns the largest legitimate reply to one frame from the agent: two window updates and a PING.
fn reply() -> Vec<u8> {
    let update = frame(WINDOW_UPDATE, 0, &[0, 0, 0, 1]);
    [update.clone(), frame(PING, 0, &[6; 8]), update].concat()
}

#[test]
fn each_frame_that_asks_for_nothing_is_limited() {
    for (name, kind, flags, payload, allowed) in [
        ("empty DATA", 0, 0, &[][..], 1_000),
        ("HEADERS", 1, 5, &[0x82], 2_000),
        ("PRIORITY", 2, 0, &[0; 5], 1_000),
        ("RST_STREAM", 3, 0, &[0; 4], 500),
        ("SETTINGS", 4, 0, &[], 1_000),
        ("PING", 6, 0, &[0; 8], 1_000),
        ("WINDOW_UPDATE", 8, 0, &[0, 0, 0, 1], 4_000),
        ("CONTINUATION", 9, 0, &[], 1_000),
        ("unknown", 0xfa, 0, &[1, 2, 3], 1_000),
    ] {
        assert_eq!(burst(&frame(kind, flags, payload)), allowed, "{name}");
    }
}

#[test]
fn data_is_free_and_frames_are_found_wherever_a_read_ends() {
    let now = Instant::now();
    let mut meter = started(now);
    let data = frame(0, 0, &[6; 1000]);
    let ping = frame(6, 0, &[6; 8]);
    let mut stream = [data, ping].concat().repeat(999);
    for piece in stream.chunks_mut(7) {
        meter.read_all(piece, now, 0).expect("it is no flood");
    }
    assert_eq!(meter.points, 4);
}

#[test]
fn time_and_answers_earn_points() {
    let now = Instant::now();
    let mut meter = started(now);
    let mut reset = frame(3, 0, &[0; 4]);
    for _ in 0..500 {
        meter.read_all(&mut reset, now, 0).expect("points");
    }
    for _ in 0..10_000 {
        meter
            .read_all(&mut reset, now, 2)
            .expect("each has an answer");
    }
    meter.points = 0;
    let later = now + Duration::from_secs(1);
    for _ in 0..50 {
        meter
            .read_all(&mut reset, later, 0)
            .expect("points of a second");
    }
    meter.read_all(&mut reset, later, 0).expect_err("no more");
}

/// grpc-go estimates a link's bandwidth-delay product with PINGs. On a low-latency link, it sends
/// one for each DATA frame.
#[test]
fn a_client_may_measure_its_link_with_ten_thousand_pings_a_second() {
    let measure = reply();
    let mut now = Instant::now();
    let mut meter = started(now);
    for _ in 0..50_000 {
        now += Duration::from_micros(100);
        let read = meter.read_all(&mut measure.clone(), now, 1);
        read.expect("each measures a frame of ours");
    }
    let flood = (0..5_000).try_for_each(|_| meter.read_all(&mut measure.clone(), now, 0));
    flood.expect_err("these measure nothing");
}

#[test]
fn a_peer_may_reply_to_each_frame_of_a_full_window_at_once() {
    for behind in [2_000, 5_000, MAX_UNREPLIED] {
        let replies = burst_after(behind, &reply());
        assert!(replies >= behind, "{replies} replies to {behind} frames");
    }
}

#[test]
fn saved_points_pay_for_replies_only_and_have_a_limit() {
    for (name, frame, allowed) in [
        ("RST_STREAM", frame(RST_STREAM, 0, &[0; 4]), 500),
        ("HEADERS", frame(HEADERS, 5, &[0x82]), 2_000),
        ("SETTINGS", frame(SETTINGS, 0, &[]), 1_000),
        ("PING", frame(PING, 0, &[0; 8]), 65_535 + 1_000),
        (
            "WINDOW_UPDATE",
            frame(WINDOW_UPDATE, 0, &[1; 4]),
            4 * 65_535 + 4_000,
        ),
    ] {
        assert_eq!(burst_after(u32::MAX, &frame), allowed, "{name}");
    }
}

#[test]
fn a_turn_ends_behind_what_costs_and_the_rest_is_for_the_next() {
    let now = Instant::now();
    let mut meter = started(now);
    let mut data = frame(0, 0, &[6; 64 << 10]);
    assert_eq!(meter.read(&mut data, now, 0).ok(), Some(data.len()));
    assert!(!meter.turn_is_over(), "what is passed on costs nothing");
    let mut gets = frame(1, 5, &[0x82; 1000]).repeat(100);
    let mut rest = &mut gets[..];
    let mut turns = 1;
    while !rest.is_empty() {
        let done = meter.read(rest, now, 0).expect("it is no flood");
        assert!(done <= 5 * 1009, "{done} bytes of headers in one turn");
        rest = &mut rest[done..];
        if meter.turn_is_over() {
            meter.take_turn();
            turns += 1;
        }
    }
    assert_eq!(turns, 21);
}

#[test]
fn a_header_is_half_there_until_the_last_byte_of_its_last_frame() {
    let now = Instant::now();
    let mut meter = started(now);
    for (mut bytes, half) in [
        (frame(6, 0, &[0; 8]), false),
        (frame(1, 0, &[0x82]), true),
        (frame(9, 0, &[]), true),
        (frame(9, 4, &[0x84]), false),
        (frame(1, 4, &[0x82, 0x84])[..10].to_vec(), true),
        (vec![0x84], false),
        (frame(0, 0, &[1]), false),
    ] {
        meter.read_all(&mut bytes, now, 0).expect("it is no flood");
        assert_eq!(meter.in_head(), half, "{bytes:?}");
    }
}
