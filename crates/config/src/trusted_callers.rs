//! Reads `priority.trusted_callers`.

use crate::{access, host::AddressRange, read::At};

/// Reads the ranges, and warns about one that contains every address, such as `0.0.0.0/0`.
pub(crate) fn read(at: &At<'_>) -> Option<Vec<AddressRange>> {
    let ranges = access::or_none(access::ranges)(at)?;
    for range in ranges.iter().filter(|range| range.prefix == 0) {
        at.warn(format_args!(
            "{}/0 trusts every client, so anybody who can connect can choose a request's priority \
             and shed key: list only the addresses of your services",
            range.address
        ));
    }
    Some(ranges)
}
