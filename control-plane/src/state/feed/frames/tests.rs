use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Returns the entry for an update, which the store then confirms.
fn written(writer: &mut Writer, update: &[u8], now: Duration) -> Bytes {
    writer.push(update, now).unwrap();
    let [entry] = writer.unconfirmed().try_into().unwrap();
    writer.confirm();
    entry
}

fn read(reader: &mut Reader, entries: &[Bytes]) -> Vec<Vec<u8>> {
    let updates = entries.iter().map(|one| reader.read(one.clone()).unwrap());
    updates.flatten().collect()
}

fn noise(size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    fastrand::Rng::with_seed(7).fill(&mut bytes);
    bytes
}

#[test]
fn what_an_update_repeats_takes_almost_no_room() {
    let (mut writer, mut update) = (Writer::default(), noise(300_000));
    let first = written(&mut writer, &update, Duration::ZERO);
    update[1000] ^= 1;
    let second = written(&mut writer, &update, SECOND);
    assert!(second.len() < 300, "{} bytes", second.len());
    let updates = read(&mut Reader::default(), &[first, second]);
    assert!(updates == [noise(300_000), update]);
}

#[test]
fn an_update_that_is_repeated_after_a_lost_response_counts_once() {
    let (mut writer, mut reader) = (Writer::default(), Reader::default());
    writer.push(b"one", Duration::ZERO).unwrap();
    assert_eq!(read(&mut reader, &writer.unconfirmed()), [b"one"]);
    writer.end_frame();
    writer.push(b"two", SECOND).unwrap();
    assert_eq!(writer.unconfirmed().len(), 2);
    assert_eq!(read(&mut reader, &writer.unconfirmed()), [b"two"]);
    writer.push(b"", SECOND + REPEATED_FOR).unwrap();
    assert!(writer.unconfirmed().is_empty());
}

#[test]
fn a_reader_that_has_missed_an_update_goes_on_at_the_next_frame() {
    let mut writer = Writer::default();
    let mut entries = Vec::from_iter((0..6).map(|n| written(&mut writer, &[n], SECOND * n.into())));
    entries.remove(1);
    assert_eq!(read(&mut Reader::default(), &entries), [[0], [4], [5]]);
    assert_eq!(read(&mut Reader::default(), &entries[1..]), [[4], [5]]);
}

#[test]
fn a_restarted_replica_is_read_from_its_first_update() {
    let mut reader = Reader::default();
    for _ in 0..2 {
        let mut writer = Writer::default();
        let entries = [b"one", b"two"].map(|one| written(&mut writer, one, SECOND));
        assert_eq!(read(&mut reader, &entries), [b"one", b"two"]);
    }
}

#[test]
fn a_damaged_entry_is_an_error() {
    let entry = written(&mut Writer::default(), &noise(100), SECOND);
    for size in [0, 99, 101, u32::MAX] {
        let entry = FeedEntry {
            size,
            ..FeedEntry::decode(entry.clone()).unwrap()
        };
        let read = Reader::default().read(entry.encode_to_vec().into());
        assert!(read.is_err(), "{size}");
    }
}
