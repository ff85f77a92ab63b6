//! The roll call over the REST API: the question `GET /patroni?holdings` to another member (`howdah_core::member_state`).
//!
//! The question is a parameter of an existing route, so that a member which does not know it, such as Patroni, still shows that it is there.

use std::time::Duration;

use howdah_config::{Config, HostPort};
use howdah_core::member_state::{MemberState, wire};
use hyper::Method;
use serde_json::Value;

use crate::Client;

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
        // It may have a database, and cannot say.
        None => status.get("patroni").map(|_| MemberState::default()),
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::member_state::Data;

    use super::*;

    #[test]
    fn a_member_that_does_not_know_the_question_is_neither_empty_nor_away() {
        assert_eq!(parse(r#"{"patroni": {}}"#).unwrap().data, Data::Unread);
        assert_eq!(parse(r#"{"another": "program"}"#), None);
    }
}
