//! Paginates lists that are sorted by name. The page token is the last name sent, so paging stays
//! correct when the list changes between calls.

use tonic::Status;

use crate::grpc_errors;

/// The number of items in one page of a list, if the client does not ask for a page size.
const DEFAULT: usize = 100;

/// The maximum number of items that a client may request in one page of a list.
const MAX: u32 = 1000;

/// Validates a requested page size, and returns the default for 0.
pub(super) fn size(asked: u32) -> Result<usize, Status> {
    match asked {
        0 => Ok(DEFAULT),
        1..=MAX => Ok(asked as usize),
        _ => Err(grpc_errors::invalid(
            "page_size",
            format!("is {asked}, but must be 1 to {MAX}; 0 means {DEFAULT}"),
        )),
    }
}

/// Returns the page after `token` from a list that is sorted by name, and the next page's token.
pub(super) fn page<T>(
    items: impl Iterator<Item = T>,
    name: impl Fn(&T) -> &str,
    asked: u32,
    token: &str,
) -> Result<(Vec<T>, String), Status> {
    let size = size(asked)?;
    let mut page: Vec<T> = items.filter(|i| name(i) > token).take(size + 1).collect();
    let more = page.len() > size;
    page.truncate(size);
    let next = page
        .last()
        .filter(|_| more)
        .map(|last| name(last).to_owned());
    Ok((page, next.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_cover_a_list_once_even_if_it_changes_between_them() {
        let (first, token) = page(["a", "b", "c"].into_iter(), |i| i, 2, "").expect("valid");
        assert_eq!((first, token.as_str()), (vec!["a", "b"], "b"));
        let (rest, token) = page(["a", "aa", "c"].into_iter(), |i| i, 2, &token).expect("valid");
        assert_eq!((rest, token.as_str()), (vec!["c"], ""));
    }

    #[test]
    fn a_page_size_out_of_range_is_refused() {
        let refused = size(1001).expect_err("too large");
        assert!(refused.message().contains("1 to 1000"), "{refused}");
    }
}
