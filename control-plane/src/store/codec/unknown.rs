//! Preserves protobuf fields that a later version has added to a record, so that an older replica
//! does not erase them when it changes the record. Only top-level fields are preserved; unknown
//! fields in nested messages are lost.

use prost::Message;

/// Returns the raw bytes of the fields in `stored`, an encoded protobuf message `M`, that this
/// software version does not know. Each field is decoded on its own, and counts as unknown if the
/// result is an empty message. A known field never gives that result, because the encoder omits
/// fields that have their default value.
pub(in crate::store) fn unknown_fields<M: Message + Default>(mut stored: &[u8]) -> Vec<u8> {
    let mut unknown = Vec::new();
    while let Some(length) = field_length(stored) {
        let (field, rest) = stored.split_at(length);
        if M::decode(field).is_ok_and(|known| known.encoded_len() == 0) {
            unknown.extend_from_slice(field);
        }
        stored = rest;
    }
    unknown
}

/// Returns the length in bytes of the first protobuf field, or `None` if there is no complete
/// field.
fn field_length(bytes: &[u8]) -> Option<usize> {
    let (key, at) = varint(bytes)?;
    let rest = &bytes[at..];
    let value = match key & 7 {
        0 => varint(rest)?.1,
        1 => 8,
        2 => {
            let (length, at) = varint(rest)?;
            at.checked_add(usize::try_from(length).ok()?)?
        }
        5 => 4,
        _ => return None,
    };
    let length = at.checked_add(value)?;
    (length <= bytes.len()).then_some(length)
}

/// Decodes a protobuf varint, returning its value and its length in bytes.
fn varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let end = bytes.iter().take(10).position(|byte| *byte < 0x80)?;
    let digits = bytes[..=end].iter().rev();
    let number = digits.fold(0_u64, |sum, byte| sum << 7 | u64::from(byte & 0x7f));
    Some((number, end + 1))
}

#[cfg(test)]
mod tests {
    use rampmeter_api::store::BackendRecord;

    use super::*;

    #[test]
    fn only_fields_of_later_versions_are_kept() {
        let record = BackendRecord {
            mix: vec![0.25; 4],
            failed_trials: vec!["a1".to_owned()],
            slow: true,
            ..BackendRecord::default()
        };
        let known = record.encode_to_vec();
        assert!(unknown_fields::<BackendRecord>(&known).is_empty());
        // Field 99 in four wire types: a string, a varint, and both fixed-width types.
        let later = [
            &[0x9a, 0x06, 2, b'h', b'i'][..],
            &[0x98, 0x06, 0xff, 0x01],
            &[0x99, 0x06, 1, 2, 3, 4, 5, 6, 7, 8],
            &[0x9d, 0x06, 1, 2, 3, 4],
        ];
        for field in later {
            let both = [&known[..], field].concat();
            assert_eq!(unknown_fields::<BackendRecord>(&both), field);
        }
        let cut_off = [&known[..], &later[0][..3]].concat();
        assert!(unknown_fields::<BackendRecord>(&cut_off).is_empty());
    }
}
