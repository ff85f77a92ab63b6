//! The rule by which a key of a declared role reaches the cluster (docs/roles.md).
//!
//! The cluster's record has the value that was applied last, and a stamp that grows with each change. A member remembers the value that it last had in
//! its list, and the stamp with which it saw that value in the record. So it can tell a record that has gone on without it, which it must not revert,
//! from one that has gone back, as after an asynchronous failover.

/// Milliseconds since 1970, and higher than the stamp that it replaces.
pub type Stamp = i64;

/// A key as the record or a member's memory has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<T> {
    pub value: Option<T>,
    /// A member has none if it has never seen its value in the record.
    pub stamp: Option<Stamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The record has the value. It and the member get this stamp.
    Agreed(Stamp),
    /// The role and the record get the value, and both the record and the member this stamp.
    Apply(Stamp),
    /// The key has left its entry. The role keeps its value, and the record forgets it.
    Omitted,
    /// The record has another value, and this member cannot tell which is newer. Only the agreement of all members can.
    Overruled,
    /// The record has gone on, or the key is not this member's concern.
    Unchanged,
}

/// Judges the value `new` in a member's list. With `all_agree`, every member is present and has that value.
#[must_use]
pub fn judge<T: PartialEq>(
    own: &Entry<T>,
    new: &Option<T>,
    recorded: &Entry<T>,
    all_agree: bool,
    now: Stamp,
) -> Verdict {
    let is_changed = *new != own.value;
    let seen = own.stamp.filter(|_| !is_changed);
    let has_gone_back = own
        .stamp
        .zip(recorded.stamp)
        .is_some_and(|(own, recorded)| own > recorded);
    let is_next =
        is_changed && (recorded.value.is_none() || recorded.value == own.value || has_gone_back);
    let later = own
        .stamp
        .max(recorded.stamp)
        .map_or(now, |it| now.max(it.saturating_add(1)));
    match seen {
        _ if new.is_none() => match is_next && recorded.value.is_some() {
            true => Verdict::Omitted,
            false => Verdict::Unchanged,
        },
        _ if *new == recorded.value && is_changed && has_gone_back => Verdict::Agreed(later),
        _ if *new == recorded.value => {
            Verdict::Agreed(recorded.stamp.or(Some(now)).max(seen).unwrap_or(now))
        }
        // With its first stamp, the change still yields to a later one that was lost too.
        Some(stamp) if has_gone_back => Verdict::Apply(stamp),
        Some(_) => Verdict::Unchanged,
        None if is_next || all_agree => Verdict::Apply(later),
        None => Verdict::Overruled,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_applies_once_and_a_late_member_reverts_nothing() {
        let entry = |value, stamp| Entry { value, stamp };
        let (a, b, c, none) = (Some('a'), Some('b'), Some('c'), entry(None, None));
        let (one, two) = (Some(1), Some(2));
        for (own, new, recorded, all_agree, verdict) in [
            (entry(a, one), b, entry(a, one), false, Verdict::Apply(9)),
            (entry(a, one), b, none, false, Verdict::Apply(9)),
            (none, b, none, false, Verdict::Apply(9)),
            (entry(a, one), b, entry(b, two), false, Verdict::Agreed(2)),
            (entry(a, one), a, entry(b, two), true, Verdict::Unchanged),
            (entry(a, one), a, none, true, Verdict::Unchanged),
            (entry(b, two), b, entry(a, one), false, Verdict::Apply(2)),
            (entry(b, two), b, entry(a, None), false, Verdict::Unchanged),
            (entry(a, one), b, entry(c, two), false, Verdict::Overruled),
            (none, a, entry(b, two), false, Verdict::Overruled),
            (none, a, entry(b, two), true, Verdict::Apply(9)),
            (entry(a, one), None, entry(a, one), false, Verdict::Omitted),
            (entry(a, one), None, entry(b, two), true, Verdict::Unchanged),
        ] {
            assert_eq!(
                judge(&own, &new, &recorded, all_agree, 9),
                verdict,
                "{own:?} {new:?} {recorded:?}"
            );
        }
    }
}
