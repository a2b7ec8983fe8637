//! Indexes routes by path prefix, so that the router tries only the few routes that could match a
//! request.

use std::collections::BTreeMap;

/// An index from path prefixes to route numbers, sorted by prefix.
#[derive(Debug, Default)]
pub(super) struct Index(Vec<Start>);

#[derive(Debug)]
struct Start {
    text: Box<str>,
    /// The index position of the entry with the longest text that is a proper prefix of this
    /// entry's `text`. Lookups follow these links to find every prefix of a path.
    parent: Option<usize>,
    /// The numbers of the routes with this prefix, in ascending order.
    routes: Vec<usize>,
}

impl Index {
    pub(super) fn new<'a>(routes: impl Iterator<Item = (usize, &'a str)>) -> Self {
        let mut sorted = BTreeMap::<_, Vec<_>>::new();
        let mut index = Self::default();
        routes.for_each(|(number, text)| sorted.entry(text).or_default().push(number));
        for (text, routes) in sorted {
            let parent = index.starts_of(text).next();
            index.0.push(Start {
                text: text.into(),
                parent,
                routes,
            });
        }
        index
    }

    /// Returns the positions of the entries that are prefixes of `path`, longest first.
    ///
    /// A binary search finds the last entry that sorts at or before `path`. Every indexed prefix of
    /// `path` is also a prefix of that entry, so following its `parent` links finds them all.
    #[inline]
    fn starts_of(&self, path: &str) -> impl Iterator<Item = usize> {
        let nearest = self
            .0
            .partition_point(|start| &*start.text <= path)
            .checked_sub(1);
        std::iter::successors(nearest, |at| self.0[*at].parent)
            .skip_while(move |at| !path.starts_with(&*self.0[*at].text))
    }

    /// Returns the lowest route number that passes two tests: the route's prefix is a prefix of
    /// `path`, and `matches` returns true for the number.
    #[inline]
    pub(super) fn first(&self, path: &str, matches: impl Fn(usize) -> bool) -> Option<usize> {
        self.starts_of(path).fold(None, |best, at| {
            let mut better = self.0[at]
                .routes
                .iter()
                .copied()
                .take_while(|number| best.is_none_or(|best| *number < best));
            better.find(|number| matches(*number)).or(best)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_finds_what_trying_all_routes_finds(routes in prop::collection::vec(("[ab/]{0,4}", any::<bool>()), 0..30), path in "[ab/]{0,6}") {
            let index = Index::new(routes.iter().map(|(text, _)| text.as_str()).enumerate());
            let expected = routes.iter().position(|(text, matches)| *matches && path.starts_with(text));
            assert_eq!(index.first(&path, |at| routes[at].1), expected);
        }
    }
}
