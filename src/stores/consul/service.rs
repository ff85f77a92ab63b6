//! Plans which service Consul should have for this member (spec/dcs.md §5.4, "Service registration"). It sends nothing itself.

use std::fmt::Write as _;
use std::time::Duration;

use howdah_core::types::{MemberName, Moment};
use serde_json::{Value, json};

use super::ServiceSettings;

/// A request to the Consul agent.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Request {
    /// The service definition, in the format of Consul's API.
    Register(Value),
    /// The id of the service to remove.
    Deregister(String),
}

/// What the Consul agent has registered under the service's ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RegisteredService {
    /// A service with these tags.
    With(Vec<String>),
    Nothing,
    /// The lookup failed, for example because the token may not read the service.
    Unknown,
}

/// The service of one member, and the last request about it that the Consul agent accepted.
pub(super) struct Registration {
    name: String,
    id: String,
    /// The service's settings, or `None` if no service is wanted.
    settings: Option<ServiceSettings>,
    /// The last accepted request, and when the service was last checked at the agent (`None` before the first check).
    last_sent: Option<(Request, Option<Moment>)>,
}

impl Registration {
    pub(super) fn new(scope: &str, member: &MemberName) -> Self {
        Registration {
            name: service_name(scope),
            id: format!("{scope}/{member}"),
            settings: None,
            last_sent: None,
        }
    }

    pub(super) fn configure(&mut self, settings: Option<ServiceSettings>) {
        self.settings = settings;
    }

    /// Returns the request that is needed when the member publishes `document`, or `None` if there is nothing to send.
    pub(super) fn due(&self, document: &str, ttl: Duration) -> Option<Request> {
        let document: Value = serde_json::from_str(document).ok()?;
        let last_sent = self.last_sent.as_ref().map(|(request, _)| request);
        let request = match (document["state"].as_str()?, &self.settings) {
            // Registration was switched off while this node was running.
            (_, None) if matches!(last_sent, Some(Request::Register(_))) => {
                Request::Deregister(self.id.clone())
            }
            ("stopped", Some(_)) => Request::Deregister(self.id.clone()),
            ("running", Some(settings)) => {
                Request::Register(self.service(&document, settings, ttl)?)
            }
            _ => return None,
        };
        (last_sent != Some(&request)).then_some(request)
    }

    pub(super) fn done(&mut self, request: Request) {
        self.last_sent = Some((request, None));
    }

    /// Returns the service's ID if it is time to check that the Consul agent still has it as registered. That is due in the turn after the
    /// registration, and then once per `ttl`.
    ///
    /// Consul removes a service whose check fails for a long time. Also, over an older registration with `EnableTagOverride`, an agent that is
    /// syncing with its servers restores their old tags (<https://github.com/hashicorp/consul/issues/13578>). A new primary would then be tagged as a
    /// replica.
    pub(super) fn unseen(&self, now: Moment, ttl: Duration) -> Option<&str> {
        match &self.last_sent {
            Some((Request::Register(_), seen))
                if seen.is_none_or(|seen| now.since(seen) >= ttl) =>
            {
                Some(&self.id)
            }
            _ => None,
        }
    }

    /// Records the result of a check. The service must be registered again if it or one of its tags is missing. Tags that others have added are
    /// ignored.
    pub(super) fn found(&mut self, kept: &RegisteredService, now: Moment) {
        let Some((Request::Register(last_sent), seen)) = &mut self.last_sent else {
            return;
        };
        *seen = Some(now);
        let as_told = match kept {
            RegisteredService::Unknown => true,
            RegisteredService::Nothing => false,
            RegisteredService::With(tags) => {
                let mut ours = last_sent["Tags"].as_array().into_iter().flatten();
                ours.all(|tag| tags.iter().any(|kept| tag == kept.as_str()))
            }
        };
        if !as_told {
            self.last_sent = None;
        }
    }

    fn service(
        &self,
        document: &Value,
        settings: &ServiceSettings,
        ttl: Duration,
    ) -> Option<Value> {
        let role = match document["role"].as_str()? {
            role @ ("primary" | "replica") => role,
            "standby_leader" => "standby-leader",
            other => {
                tracing::warn!("no service is registered for the role {other:?}");
                return None;
            }
        };
        let (host, port) = howdah_support::url::address_of(document["conn_url"].as_str()?)?;
        let api = document["api_url"].as_str()?;
        let scheme_end = api.find("://")? + 3;
        let path = api[scheme_end..]
            .find('/')
            .map_or(api.len(), |at| scheme_end + at);
        let mut tags = settings.tags.clone();
        tags.push(role.to_owned());
        if role == "primary" {
            tags.push("master".to_owned());
        }
        tags.sort();
        let mut check = json!({
            "HTTP": format!("{}/{role}", &api[..path]),
            "Interval": settings.check_interval,
            "DeregisterCriticalServiceAfter": format!("{}s", 10.0 * ttl.as_secs_f64() / 2.0),
        });
        if let Some(name) = &settings.check_tls_server_name {
            check["TLSServerName"] = json!(name);
        }
        Some(json!({
            "ID": self.id,
            "Name": self.name,
            "Address": host,
            "Port": port?,
            "Tags": tags,
            "Check": check,
        }))
    }
}

/// Converts the scope to the characters of a DNS label, and cuts it to 230 characters.
fn service_name(scope: &str) -> String {
    let mut name = String::new();
    for letter in scope.chars().flat_map(char::to_lowercase) {
        match letter {
            'a'..='z' | '0'..='9' | '-' => name.push(letter),
            '.' | '_' | ' ' => name.push('-'),
            other => {
                let _ = write!(name, "u{:04}", u32::from(other));
            }
        }
    }
    name.chars().take(230).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(30);

    fn registration() -> Registration {
        let settings = ServiceSettings {
            tags: vec!["zone-b".to_owned()],
            check_interval: "5s".to_owned(),
            check_tls_server_name: None,
        };
        let name = MemberName::new("pg1").unwrap();
        let mut registration = Registration::new("My_Batman.é", &name);
        registration.configure(Some(settings));
        registration
    }

    fn document(state: &str, role: &str) -> String {
        json!({
            "state": state,
            "role": role,
            "conn_url": "postgres://10.0.0.1:5433/postgres",
            "api_url": "http://10.0.0.1:8008/patroni",
        })
        .to_string()
    }

    #[test]
    fn a_running_primary_is_registered_once() {
        let mut registration = registration();
        let request = registration
            .due(&document("running", "primary"), TTL)
            .unwrap();
        let Request::Register(body) = &request else {
            panic!("{request:?}")
        };
        let expected = json!({
            "ID": "My_Batman.é/pg1",
            "Name": "my-batman-u0233",
            "Address": "10.0.0.1",
            "Port": 5433,
            "Tags": ["master", "primary", "zone-b"],
            "Check": {
                "HTTP": "http://10.0.0.1:8008/primary",
                "Interval": "5s",
                "DeregisterCriticalServiceAfter": "150s",
            },
        });
        assert_eq!(*body, expected);
        registration.done(request);
        assert_eq!(registration.due(&document("running", "primary"), TTL), None);
        let replica = registration.due(&document("running", "replica"), TTL);
        assert!(matches!(replica, Some(Request::Register(_))));
    }

    #[test]
    fn a_stopped_member_is_deregistered_and_one_in_between_left_alone() {
        let registration = registration();
        assert_eq!(
            registration.due(&document("starting", "replica"), TTL),
            None
        );
        assert_eq!(registration.due("nonsense", TTL), None);
        let stopped = registration.due(&document("stopped", "replica"), TTL);
        assert_eq!(
            stopped,
            Some(Request::Deregister("My_Batman.é/pg1".to_owned()))
        );
    }

    #[test]
    fn a_service_that_the_agent_has_dropped_is_registered_again() {
        let mut registration = registration();
        let running = document("running", "primary");
        assert_eq!(registration.unseen(Moment(TTL), TTL), None);
        let request = registration.due(&running, TTL).unwrap();
        registration.done(request.clone());
        let kept = RegisteredService::With(
            ["added", "master", "primary", "zone-b"]
                .map(str::to_owned)
                .into(),
        );
        assert!(registration.unseen(Moment(TTL), TTL).is_some());
        registration.found(&kept, Moment(TTL));
        assert_eq!(registration.unseen(Moment(TTL * 3 / 2), TTL), None);
        assert!(registration.unseen(Moment(TTL * 2), TTL).is_some());
        registration.found(&kept, Moment(TTL * 2));
        assert_eq!(registration.unseen(Moment(TTL * 2), TTL), None);
        assert_eq!(registration.due(&running, TTL), None);
        registration.found(&RegisteredService::Nothing, Moment(TTL * 3));
        assert_eq!(registration.due(&running, TTL), Some(request));
    }

    #[test]
    fn a_service_with_the_tags_of_its_former_role_is_registered_again() {
        let mut registration = registration();
        let running = document("running", "primary");
        let request = registration.due(&running, TTL).unwrap();
        registration.done(request.clone());
        let kept = RegisteredService::With(["replica", "zone-b"].map(str::to_owned).into());
        registration.found(&kept, Moment(TTL));
        assert_eq!(registration.due(&running, TTL), Some(request));
    }

    #[test]
    fn switching_it_off_takes_the_service_back_once() {
        let mut registration = registration();
        let running = document("running", "primary");
        let request = registration.due(&running, TTL).unwrap();
        registration.done(request);
        registration.configure(None);
        let request = registration.due(&running, TTL).unwrap();
        assert_eq!(request, Request::Deregister("My_Batman.é/pg1".to_owned()));
        registration.done(request);
        assert_eq!(registration.due(&running, TTL), None);
        assert_eq!(registration.due(&document("stopped", "primary"), TTL), None);
    }
}
