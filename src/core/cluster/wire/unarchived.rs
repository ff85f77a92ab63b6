//! The field `unarchived`, of `status` and of a member's document.

use serde_json::{Map, Value, json};

use crate::cluster::Unarchived;
use crate::types::{Lsn, MemberName, Segment, Timeline};

pub(super) fn parse(value: &Value) -> Option<Unarchived> {
    let segments = |field: &str| {
        let names = value[field].as_array().into_iter().flatten();
        names.filter_map(|name| name.as_str()?.parse::<Segment>().ok())
    };
    let checksum = |it: Segment| value["checksums"][it.to_string()].as_u64()?.try_into().ok();
    Some(Unarchived {
        by: MemberName::new(value["by"].as_str()?).ok()?,
        timeline: Timeline(value["timeline"].as_u64()?.try_into().ok()?),
        lsn: Lsn(value["lsn"].as_u64()?),
        refused: segments("refused").map(|it| (it, checksum(it))).collect(),
        accepted: segments("accepted").collect(),
    })
}

pub(super) fn value(it: &Unarchived) -> Value {
    let mut value = json!({"by": it.by.as_str(), "timeline": it.timeline.0, "lsn": it.lsn.0});
    if !it.refused.is_empty() {
        value["refused"] = it.refused.keys().map(Segment::to_string).collect();
        let checksums =
            (it.refused.iter()).filter_map(|(name, sum)| Some((name.to_string(), (*sum)?.into())));
        value["checksums"] = checksums.collect::<Map<_, _>>().into();
    }
    if !it.accepted.is_empty() {
        value["accepted"] = it.accepted.iter().map(Segment::to_string).collect();
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_list_has_no_checksums_and_a_full_one_comes_back() {
        let name = "000000010000000000000002";
        let mut it =
            parse(&json!({"by": "a", "timeline": 2, "lsn": 7, "refused": [name]})).unwrap();
        assert_eq!(it.refused, [(name.parse().unwrap(), None)].into());
        it.refused.insert(name.parse().unwrap(), Some(9));
        it.accepted
            .insert("000000010000000000000001".parse().unwrap());
        assert_eq!(value(&it)["refused"], json!([name]));
        assert_eq!(parse(&value(&it)), Some(it));
    }
}
