//! The field `stanza` of `primaries`.

use serde_json::{Value, json};

use crate::cluster::stanza::{Identity, Owner, Token, Trust};
use crate::types::Timeline;

pub(crate) fn token(value: &Value) -> Option<Token> {
    u64::from_str_radix(value.as_str()?, 16).ok().map(Token)
}

pub(crate) fn token_value(token: &Token) -> Value {
    format!("{:016x}", token.0).into()
}

pub(crate) fn timeline(value: &Value) -> Option<Timeline> {
    Some(Timeline(value.as_u64()?.try_into().ok()?))
}

pub(crate) fn owner(value: &Value) -> Option<Owner> {
    Some(Owner {
        family: token(&value["family"])?,
        id: token(&value["id"])?,
    })
}

pub(crate) fn owner_value(owner: &Owner) -> Value {
    json!({"family": token_value(&owner.family), "id": token_value(&owner.id)})
}

pub(super) fn parse_identity(value: &Value) -> Option<Identity> {
    let trust = &value["trust"];
    Some(Identity {
        owner: owner(value)?,
        fork: value["fork"].as_str().map(str::to_owned),
        succeeds: token(&value["succeeds"]),
        is_contested: value["contested"] == true,
        trust: match trust.as_bool() {
            Some(true) => Trust::All,
            Some(false) => Trust::Nothing,
            None => Trust::After(
                trust["system_id"].as_str()?.parse().ok()?,
                timeline(&trust["after"])?,
            ),
        },
    })
}

pub(super) fn identity_value(identity: &Identity) -> Value {
    let mut value = owner_value(&identity.owner);
    value["fork"] = identity.fork.as_deref().into();
    value["succeeds"] = identity.succeeds.as_ref().map(token_value).into();
    value["contested"] = identity.is_contested.into();
    value["trust"] = match &identity.trust {
        Trust::All => true.into(),
        Trust::Nothing => false.into(),
        Trust::After(id, timeline) => json!({"system_id": id.as_str(), "after": timeline.0}),
    };
    value
}
