//! The roll call over the REST API: the question `GET /patroni?holdings` to another member (`crate::member_state`).
//!
//! The question is a parameter of an existing route, so that a release which does not know it still answers with its status.

use std::time::Duration;

use hyper::Method;
use serde_json::Value;

use crate::Client;
use crate::config::{Config, HostPort};
use crate::ha::{Eligibility, Route};
use crate::member_state::{Data, Database, MemberState, WalEnd, wire};
use crate::types::Lsn;

/// The parameter of the request, and the field of the answer.
pub const PARAMETER: &str = "holdings";

/// Asks the members of the production mode's list. Their APIs are expected on the same port as this member's.
#[derive(Clone)]
pub struct Caller {
    client: Client,
    api_url: String,
    own_address: HostPort,
    /// This member's entry in the list.
    pub host: String,
    pub others: Vec<String>,
}

impl Caller {
    /// Returns `None` unless this is a listed member.
    #[must_use]
    pub fn of(config: &Config, client: Client) -> Option<Caller> {
        let production = config.production.as_ref()?;
        let host = production.own_host.clone()?;
        let mut others = production.members.clone();
        others.retain(|it| *it != host);
        Some(Caller {
            client,
            api_url: config.api_url(),
            own_address: config.restapi.connect_address.clone(),
            host,
            others,
        })
    }

    /// What the member at this entry of the list holds, or `None` if it does not answer within `limit`.
    pub async fn ask(&self, host: &str, limit: Duration) -> Option<MemberState> {
        let address = HostPort {
            host: host.to_owned(),
            ..self.own_address.clone()
        };
        let (scheme, _) = self.api_url.split_once("://")?;
        let (url, endpoint) = (
            format!("{scheme}://{address}"),
            format!("patroni?{PARAMETER}"),
        );
        let answer = self.client.call(Method::GET, &url, &endpoint, None, limit);
        let answer = answer.await.inspect_err(|it| tracing::debug!("{it}"));
        parse(&answer.ok()?.body)
    }
}

fn parse(body: &str) -> Option<MemberState> {
    let status: Value = serde_json::from_str(body).ok()?;
    match status.get(PARAMETER) {
        Some(member_state) => wire::parse(member_state),
        None => status.get("patroni").map(|_| of_released(&status, body)),
    }
}

/// What the status of a member shows that does not know the question.
fn of_released(status: &Value, body: &str) -> MemberState {
    let answer = crate::parse_status(body);
    let system_id = status["database_system_identifier"].as_str();
    let end = answer.as_ref().and_then(|it| {
        Some(WalEnd::At(it.timeline?, Lsn(it.lsn.0 - it.unreplayed))).filter(|_| !it.replaying)
    });
    let data = match system_id.and_then(|it| it.parse().ok()) {
        None if status["dcs_last_seen"] == 0 => Data::Untold,
        None => Data::Empty,
        system_id => Data::Present(Database {
            system_id,
            end: end.unwrap_or(WalEnd::Unknown),
            is_running: answer.is_some(),
            may_lead: (answer.as_ref())
                .is_some_and(|it| Eligibility::of_answer(it).is_clear(Route::RollCall)),
            ..Database::default()
        }),
    };
    MemberState {
        data,
        store: None,
        has_served: answer.is_some_and(|it| !it.in_recovery || it.streaming),
        ..MemberState::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Timeline;

    #[test]
    fn a_released_member_is_judged_by_its_status() {
        let of = |fields: &str| parse(&format!(r#"{{"patroni": {{}}, {fields}}}"#)).unwrap();
        assert_eq!(of(r#""dcs_last_seen": 0"#).data, Data::Untold);
        assert_eq!(of(r#""dcs_last_seen": 9"#).data, Data::Empty);
        let primary = of(
            r#""database_system_identifier": "7000000001", "timeline": 2, "xlog": {"location": 50}"#,
        );
        assert!(primary.has_served);
        let end = primary.database().unwrap().end;
        assert_eq!(end, WalEnd::At(Timeline(2), Lsn(50)));
        assert_eq!(parse(r#"{"another": "program"}"#), None);
    }
}
