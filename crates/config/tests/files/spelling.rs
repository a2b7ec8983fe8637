//! Tests that the different ways in which people, templates and editors write the same value are
//! parsed alike.

use fleet_config::{HostConfig, decode, model::Fleet, parse_duration};

const FILE: &str = "pops: {fra1: {region_order: [us-east]}}
services:
  pay:
    routes: [{path_prefix: /}]
    backends: {us-east: {endpoints: [\"http://127.0.0.1:9001\"], capacity_rps: 150}}
    breaker: {mode: SHADOW, open_duration: 90s, min_request_volume: 20, quorum: 0.5}
    limits: {max_concurrency: 2000}
    preserve_header_case: true
    retry: {grpc_codes: [NOT_FOUND]}
    fallback: {max_entry_bytes: 1048576}
";

/// Parses `FILE` with `typed` replaced by `as_typed`. Returns the configuration, and the normalised
/// text that agents receive.
fn otherwise(typed: &str, as_typed: &str) -> (Fleet, String) {
    let text = FILE.replace(typed, as_typed);
    assert_ne!(text, FILE, "{typed}");
    let read = crate::respelled(&text);
    read.unwrap_or_else(|errors| panic!("{as_typed}: {errors}"))
}

#[test]
fn other_spellings_mean_the_same_and_travel_as_every_version_reads_them() {
    let (plain, text) = crate::respelled(FILE).expect("good");
    assert_eq!(text, FILE);
    for (typed, as_typed) in [
        ("volume: 20", "volume: 20.0"),
        ("volume: 20", "volume: 2e+01"),
        ("volume: 20", "volume: \"20\""),
        ("volume: 20", "volume: '20.0'"),
        ("rency: 2000", "rency: 2e+03"),
        ("rps: 150", "rps: \"150\""),
        ("90s", "1m30s"),
        ("90s", "1m 30s"),
        ("0.5", "\"0.5\""),
        ("SHADOW", "shadow"),
        ("case: true", "case: yes"),
        ("case: true", "case: \"On\""),
        ("NOT_FOUND", "not-found"),
        ("1048576", "1.048576e+06"),
        ("1048576", "\"1048576\""),
        ("mode: SHADOW", "mode:\u{a0}SHADOW"),
        ("    breaker", "\u{a0} \u{a0}\u{202f}breaker"),
        ("retry: ", "retry: # \u{a0}é\n      "),
    ] {
        let (config, travels) = otherwise(typed, as_typed);
        assert_eq!(config, plain, "{as_typed}");
        if as_typed.contains('#') {
            continue;
        }
        assert_eq!(travels, FILE, "{as_typed}");
    }
}

#[test]
fn a_value_that_an_anchor_repeats_is_respelled_where_it_stands() {
    let text = FILE
        .replace("pops:", "x-slow: &slow {min_request_volume: \"20\"}\npops:")
        .replace("{mode: SHADOW,", "{<<: *slow, mode: SHADOW,")
        .replace(" min_request_volume: 20,", "");
    let (config, travels) = crate::respelled(&text).expect("good");
    assert_eq!(config.services["pay"].breaker.min_request_volume, 20);
    assert_eq!(travels, text.replace("\"20\"", "20"));
    HostConfig::parse("x-a: &a {max_headers: 50}\nlimits: *a", "f").expect("good");
}

#[test]
fn ambiguous_values_are_refused_as_they_were_typed() {
    let refused = |typed: &str, as_typed: &str| {
        let text = FILE.replace(typed, as_typed);
        let errors = Fleet::parse(&text, "f").expect_err(as_typed);
        errors.to_string()
    };
    let messages = [
        refused("volume: 20", "volume: 010"),
        refused("volume: 20", "volume: 1_000"),
        refused("volume: 20", "volume: 20.5"),
        refused("volume: 20", "volume: 1e+99"),
        refused("volume: 20", "volume: \"x\""),
        refused("90s", "30"),
        refused("90s", "30s1m"),
        refused("open_duration", "open\u{200b}_duration"),
        refused("open_duration", "OPEN-DURATION"),
        refused("0.5", "0,5"),
        refused("open_duration: ", "open_duration="),
        refused("open_duration: ", "open_duration："),
        refused("\"http://127.0.0.1:9001\"", "“http://127.0.0.1:9001”"),
        refused("\nservices", "\u{2028}services"),
    ];
    insta::assert_snapshot!(messages.join("\n").replace('\u{200b}', "·"), @r#"
    f:6: services.pay.breaker.min_request_volume: 010 is not a whole number: use 1 to 1000000, without a leading zero
    f:6: services.pay.breaker.min_request_volume: 1_000 is not a whole number: use 1 to 1000000, without _
    f:6: services.pay.breaker.min_request_volume: 20.5 is not a whole number: use 1 to 1000000
    f:6: services.pay.breaker.min_request_volume: 1e+99 is out of range: use 1 to 1000000
    f:6: services.pay.breaker.min_request_volume: "x" is not a whole number: use 1 to 1000000
    f:6: services.pay.breaker.open_duration: 30 is not a duration: use a number with ms, s, m or h, for example 30s
    f:6: services.pay.breaker.open_duration: 30s1m is not a duration: use a number with ms, s, m or h, for example 30s
    f:6: services.pay.breaker.open·_duration: unknown key; the text contains the character U+200B, which is invisible or looks like another character: retype it
    f:6: services.pay.breaker.OPEN-DURATION: unknown key: did you mean "open_duration"?
    f:6: services.pay.breaker.quorum: 0 is out of range: use more than 0%, at most 100%
    f:6: services.pay.breaker.5: unknown key: a comma ends a value here, so write numbers without commas, such as 0.5 or 1000
    f:6: services.pay.breaker.open_duration=90s: unknown key: write "open_duration: ", with a space after the colon
    f:6: services.pay.breaker.open_duration：90s: unknown key; the text contains the character U+FF1A, which is invisible or looks like another character: retype it
    f:5: services.pay.backends.us-east.endpoints[0]: "“http://127.0.0.1:9001”" is not an endpoint: use http://HOST:PORT or https://HOST:PORT, for example http://10.0.0.10:8080; the text contains the character U+201C, which is invisible or looks like another character: retype it
    f:1: column 40: while parsing a block mapping, did not find expected key; the text contains the character U+2028, which is invisible or looks like another character: retype it
    "#);
}

#[test]
fn a_share_of_1_warns_as_it_may_mean_one_percent() {
    let warnings = |share: &str| otherwise("0.5", share).0.warnings;
    assert_eq!(
        warnings("1"),
        ["services.pay.breaker.quorum: 1 means 100%: write 100%, or 1% for one in a hundred"]
    );
    assert_eq!(warnings("100%"), [""; 0]);
    assert_eq!(warnings("1.0"), [""; 0]);
    let host = HostConfig::parse("access_log: {sample: 1}", "f").expect("good");
    assert_eq!(host.warnings.len(), 1);
}

#[test]
fn a_file_is_text_however_it_was_saved() {
    let text = "a: é\n";
    let units = |to: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(to).collect::<Vec<_>>();
    let little = units(u16::to_le_bytes);
    let big = units(u16::to_be_bytes);
    for bytes in [
        text.as_bytes().to_vec(),
        [&[0xFF, 0xFE][..], &little].concat(),
        [&[0xFE, 0xFF][..], &big].concat(),
    ] {
        assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
    }
    for same in ["", "\u{feff}a: 1\n", "a: \u{fffd}\n"] {
        assert_eq!(decode(same.as_bytes()).as_deref(), Ok(same));
    }
    let latin_1 = b"a: 1\nb: \xe9\n";
    let utf_32 = b"\xff\xfe\0\0a\0\0\0";
    let cut = [&[0xFF, 0xFE][..], &little[..5]].concat();
    for (bytes, line) in [(&latin_1[..], 2), (utf_32, 1), (&little, 1), (&cut, 1)] {
        let expected =
            format!("line {line} has a NUL or is not UTF-8: save the file as plain UTF-8 text");
        assert_eq!(decode(bytes), Err(expected));
    }
}

#[test]
fn durations_have_their_largest_part_first() {
    let millis = |text: &str| parse_duration(text).map(|duration| duration.as_millis());
    for (text, expected) in [
        ("1m30s", Some(90_000)),
        ("1h 5m 250ms", Some(3_900_250)),
        ("1.5m", Some(90_000)),
        ("30 s", Some(30_000)),
        ("", None),
        ("30", None),
        ("1m30", None),
        ("30s1m", None),
        ("1m1m", None),
    ] {
        assert_eq!(millis(text), expected, "{text}");
    }
}
