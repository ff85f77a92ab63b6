//! Suggests the known name that an unknown one was meant to be: the one that is made of the same words.
//!
//! Comparing letters alone misleads: `PATRONI_ETCD_SERVERS` is as close to a name of another section as to one of its own. No suggestion is better
//! than a wrong one.

use std::collections::BTreeSet;

/// The single closest known name that has the words of `name`. They may be reordered, split differently, abbreviated or mistyped.
pub(super) fn closest_match<'a>(
    name: &str,
    known: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let words = words(name);
    let mut found: Vec<(usize, &str)> = known
        .into_iter()
        .filter_map(|known| Some((difference(&words, &self::words(known))?, known)))
        .collect();
    found.sort_unstable();
    match found.as_slice() {
        [(_, only)] => Some(only),
        [(least, nearest), (next, _), ..] if least < next => Some(nearest),
        _ => None,
    }
}

/// The PostgreSQL setting that `name` was probably meant to be. These names have no sections, so their letters may decide where their words do not.
#[must_use]
pub fn nearest_parameter<'a>(name: &str, known: &'a BTreeSet<String>) -> Option<&'a str> {
    let (name, known) = (name.to_ascii_lowercase(), known.iter().map(String::as_str));
    closest_match(&name, known.clone()).or_else(|| {
        let most = name.len() / 3;
        let near = known.filter(|it| it.len().abs_diff(name.len()) <= most);
        let (edits, nearest) = near.map(|it| (strsim::osa_distance(&name, it), it)).min()?;
        (edits <= most).then_some(nearest)
    })
}

/// Whether two words may be the same apart from a typo or an abbreviation.
pub(super) fn are_similar(left: &str, right: &str) -> bool {
    typo_distance(&left.to_lowercase(), &right.to_lowercase()).is_some()
}

fn words(name: &str) -> Vec<String> {
    let parts = name.split(|c: char| !c.is_alphanumeric());
    let words = parts.filter(|word| !word.is_empty());
    words.map(str::to_lowercase).collect()
}

/// The distance between two names, or `None` if they do not have the same words.
fn difference(left: &[String], right: &[String]) -> Option<usize> {
    if left.concat() == right.concat() {
        return Some(0);
    }
    if left.len() != right.len() {
        return None;
    }
    let mut rest: Vec<(usize, &String)> = right.iter().enumerate().collect();
    let mut sum = 0;
    for (position, word) in left.iter().enumerate() {
        let candidates = rest
            .iter()
            .enumerate()
            .filter_map(|(index, (place, other))| {
                Some((
                    typo_distance(word, other)? + usize::from(*place != position),
                    index,
                ))
            });
        let (difference, index) = candidates.min()?;
        sum += difference;
        rest.remove(index);
    }
    Some(sum)
}

fn typo_distance(left: &str, right: &str) -> Option<usize> {
    let shorter = left.len().min(right.len());
    if left == right {
        Some(0)
    } else if shorter >= 3 && (left.starts_with(right) || right.starts_with(left)) {
        Some(1)
    } else if left.len().abs_diff(right.len()) > shorter / 4 {
        // Counting the edits takes long for a very long word.
        None
    } else {
        Some(strsim::osa_distance(left, right)).filter(|edits| *edits <= shorter / 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variables;

    #[test]
    fn a_parameter_is_suggested_only_if_it_is_near() {
        let known = ["work_mem", "timezone", "jit"].map(str::to_owned).into();
        let nearest = ["work_mme", "Time_Zone", "colour"].map(|it| nearest_parameter(it, &known));
        assert_eq!(nearest, [Some("work_mem"), Some("timezone"), None]);
    }

    /// The cases are variable names that users have actually written.
    #[test]
    fn the_same_words_or_nothing() {
        let known: Vec<&str> = variables::table()
            .iter()
            .map(|row| row.name.as_str())
            .collect();
        for (name, expected) in [
            (
                "PATRONI_REPLICATON_PASSWORD",
                Some("PATRONI_REPLICATION_PASSWORD"),
            ),
            (
                "PATRONI_REPLICATION_USER",
                Some("PATRONI_REPLICATION_USERNAME"),
            ),
            (
                "PATRONI_PASSWORD_SUPERUSER",
                Some("PATRONI_SUPERUSER_PASSWORD"),
            ),
            ("PATRONI_POSTGRES_LISTEN", Some("PATRONI_POSTGRESQL_LISTEN")),
            (
                "PATRONI_POSTGRESQL_DATADIR",
                Some("PATRONI_POSTGRESQL_DATA_DIR"),
            ),
            ("PATRONI_ETCD3_HOST_S", Some("PATRONI_ETCD3_HOSTS")),
            ("PATRONI_ETDC3_HOSTS", Some("PATRONI_ETCD3_HOSTS")),
            ("PATRONI_RESTAPI_CERT", Some("PATRONI_RESTAPI_CERTFILE")),
            ("PATRONI_RESTAPI_PORT", None),
            ("PATRONI_ETCD_SERVERS", None),
            ("PATRONI_POSTGRES_PASSWORD", None),
            ("PATRONI_POSTGRES_UNIX_SOCKET_DIRECTORY", None),
            ("PATRONI_DATA_DIR", None),
            ("PATRONI_CONFIG_PATH", None),
            ("PATRONI_NODE_IP", None),
            ("PATRONI_VERSION", None),
        ] {
            assert_eq!(
                closest_match(name, known.iter().copied()),
                expected,
                "{name}"
            );
        }
    }
}
