//! The steps for roles: their creation, their attributes and their memberships.

use std::collections::BTreeSet;

use howdah_config::declared::{Password, is_own_role};
use howdah_config::superusers::is_password;
use howdah_core::declared::{self as rule, Entry, Stamp, Verdict};
use howdah_core::secret::Secret;
use howdah_support::clock;
use postgres_protocol::password::{md5, scram_sha_256};

use super::memory::{self, Keys};
use super::record::{self, Attribute, Membership, membership_key};
use super::{Occasion, Run, Step, catalog, turn};
use crate::sql::quote_identifier;

/// Each transaction writes the whole record, and holds a lock for each of its roles.
const ROLES_PER_TRANSACTION: usize = 50;

/// The words of `CREATE ROLE` and `ALTER ROLE` for an attribute.
pub(super) fn clause(attribute: Attribute, value: &str) -> String {
    let not = if value == "false" { "NO" } else { "" };
    match attribute {
        Attribute::Login => format!(" {not}LOGIN"),
        Attribute::Createdb => format!(" {not}CREATEDB"),
        Attribute::ConnectionLimit => format!(" CONNECTION LIMIT {value}"),
        Attribute::Password => " PASSWORD".to_owned(),
    }
}

impl Run {
    pub(super) async fn roles(&mut self) -> anyhow::Result<()> {
        let mut entries = Vec::from_iter(std::mem::take(&mut self.wanted));
        entries.retain(|(name, _)| {
            let is_reserved = self.is_reserved(name);
            self.outcome.failures.extend(is_reserved.then(|| {
                format!("the role {name:?} is a superuser or one of Howdah's own roles, so it cannot be declared; remove its entry")
            }));
            !is_reserved
        });
        // The memberships come second, because an entry may name a later one.
        for is_second in [false, true] {
            for entries in entries.chunks(ROLES_PER_TRANSACTION) {
                self.begin_transaction().await?;
                for (name, keys) in entries {
                    match is_second {
                        false => self.role(name, keys).await?,
                        true => self.memberships(name, keys).await?,
                    }
                }
                self.commit().await?;
            }
        }
        Ok(())
    }

    fn is_reserved(&self, name: &str) -> bool {
        is_own_role(name)
            || self.own_roles.iter().any(|it| it == name)
            || self
                .catalog
                .roles
                .get(name)
                .is_some_and(|it| it.is_superuser)
    }

    /// The reserved role that a member of this group could become with `SET ROLE`.
    fn reserved_through<'a>(&'a self, group: &'a str) -> Option<&'a str> {
        let (mut seen, mut open) = (BTreeSet::new(), vec![group]);
        while let Some(name) = open.pop() {
            if self.is_reserved(name) {
                return Some(name);
            }
            let groups = self
                .catalog
                .roles
                .get(name)
                .into_iter()
                .flat_map(|it| it.grants.keys());
            open.extend(groups.map(String::as_str).filter(|it| seen.insert(*it)));
        }
        None
    }

    /// Judges one key of a role, whose value in a list is `read`.
    fn judge<T: PartialEq>(
        &self,
        name: &str,
        key: &str,
        [old, new, recorded]: [Option<T>; 3],
        read: impl Fn(&Keys) -> Option<T>,
    ) -> Verdict {
        let entry = |value, stamps: Option<&record::Stamps>| Entry {
            value,
            stamp: stamps.and_then(|it| it.get(key)).copied(),
        };
        let own = entry(old, self.memory.stamps.get(name));
        let recorded = entry(recorded, Some(&self.record.roles[name].stamps));
        let agrees = |list: &memory::List| {
            !list.has_yielded(name, key) && list.roles.get(name).and_then(&read) == new
        };
        let all_agree = self
            .others
            .as_ref()
            .is_some_and(|all| all.iter().all(agrees));
        // A stamp that is not written must not pass for one that the record has lost.
        let now = if self.occasion.writes() {
            clock::wall().0
        } else {
            0
        };
        match (
            self.occasion.takes_all(),
            rule::judge(&own, &new, &recorded, all_agree, now),
        ) {
            (true, Verdict::Agreed(stamp)) => Verdict::Apply(stamp),
            (true, _) => Verdict::Apply(now.max(recorded.stamp.unwrap_or_default() + 1)),
            (false, verdict) => verdict,
        }
    }

    /// Notes that the record has this member's value, or with `None` that neither has one.
    fn stamp(&mut self, name: &str, key: &str, stamp: Option<Stamp>) {
        let recorded = self.record.roles.get_mut(name).map(|it| &mut it.stamps);
        for stamps in
            recorded
                .into_iter()
                .chain([self.memory.stamps.entry(name.to_owned()).or_default()])
        {
            match stamp {
                Some(stamp) => stamps.insert(key.to_owned(), stamp),
                None => stamps.remove(key),
            };
        }
    }

    fn overrule(&mut self, name: &str, key: &str) {
        self.memory
            .stamps
            .entry(name.to_owned())
            .or_default()
            .remove(key);
        self.outcome.needs_agreement = true;
        self.outcome.notes.push(format!(
            "this member's {key} for the role {name:?} is not applied, because the cluster has got another one from elsewhere. \
             It is applied once every member is present and has it"
        ));
    }

    async fn role(&mut self, name: &str, keys: &Keys) -> anyhow::Result<()> {
        if !self.catalog.roles.contains_key(name) {
            if self.occasion.takes_all() || !self.record.roles.contains_key(name) {
                return self.create_role(name, keys).await;
            }
            self.outcome.notes.push(format!(
                "the declared role {name:?} was dropped or renamed, and stays so; `patronictl apply` creates it again"
            ));
        }
        self.record.roles.entry(name.to_owned()).or_default();
        self.memory.roles.entry(name.to_owned()).or_default();
        for attribute in Attribute::ALL {
            let new = keys.attributes.get(&attribute);
            if self.attribute(name, attribute, new).await?
                && let Some(old) = self.memory.roles.get_mut(name)
            {
                memory::set(&mut old.attributes, attribute, new);
            }
        }
        Ok(())
    }

    async fn create_role(&mut self, name: &str, keys: &Keys) -> anyhow::Result<()> {
        let has_default_login = !keys.attributes.contains_key(&Attribute::Login);
        let login = if has_default_login { " LOGIN" } else { "" };
        let clauses =
            String::from_iter(keys.attributes.iter().map(|(it, value)| clause(*it, value)));
        let step = Step {
            difference: format!("the declared role {name:?} does not exist"),
            done: format!("created the role {name:?}"),
            statement: format!("CREATE ROLE {}{login}{clauses}", quote_identifier(name)),
            verifier: self.verifier(name).await?,
        };
        if self.take(step).await? {
            let recorded = record::RecordedRole {
                attributes: keys.attributes.clone(),
                has_default_login,
                ..record::RecordedRole::default()
            };
            let old = Keys {
                attributes: keys.attributes.clone(),
                ..Keys::default()
            };
            self.catalog
                .roles
                .insert(name.to_owned(), catalog::CatalogRole::default());
            self.record.roles.insert(name.to_owned(), recorded);
            self.memory.roles.insert(name.to_owned(), old);
            self.memory.stamps.remove(name);
            for attribute in keys.attributes.keys() {
                self.stamp(name, attribute.key(), Some(clock::wall().0));
            }
        }
        Ok(())
    }

    /// Returns whether the new value is dealt with.
    async fn attribute(
        &mut self,
        name: &str,
        attribute: Attribute,
        new: Option<&String>,
    ) -> anyhow::Result<bool> {
        let (old, recorded) = (&self.memory.roles[name], &self.record.roles[name]);
        let default =
            (attribute == Attribute::Login && recorded.has_default_login).then(|| true.to_string());
        let (old, recorded) = (
            old.attributes.get(&attribute),
            recorded.attributes.get(&attribute),
        );
        let key = attribute.key();
        let values = [old, new, recorded].map(Option::<&String>::cloned);
        let verdict = self.judge(name, key, values, |it| {
            it.attributes.get(&attribute).cloned()
        });
        let value = new.or(default.as_ref().filter(|_| self.occasion.takes_all()));
        let stamp = match verdict {
            Verdict::Unchanged => return Ok(true),
            Verdict::Apply(_) if value.is_none() => return Ok(true),
            Verdict::Agreed(stamp) => {
                self.stamp(name, key, Some(stamp));
                return Ok(true);
            }
            Verdict::Overruled => {
                self.overrule(name, key);
                return Ok(true);
            }
            Verdict::Apply(_) | Verdict::Omitted if self.defers() => return Ok(false),
            Verdict::Omitted => {
                self.outcome.notes.push(format!(
                    "{key} has left the entry of the role {name:?}, which keeps its value; to change that, write another one"
                ));
                None
            }
            Verdict::Apply(stamp) => new.map(|_| stamp),
        };
        if let Some(value) = value
            && let Some(difference) = self.difference(name, attribute, value).await?
        {
            let step = Step {
                difference,
                done: format!("applied {key} to the role {name:?}"),
                statement: format!(
                    "ALTER ROLE {}{}",
                    quote_identifier(name),
                    clause(attribute, value)
                ),
                verifier: match attribute {
                    Attribute::Password => self.verifier(name).await?,
                    Attribute::Login | Attribute::Createdb | Attribute::ConnectionLimit => None,
                },
            };
            if self.occasion.writes() {
                turn::end_own_change(&self.session, name).await?;
            }
            if !self.take(step).await? {
                return Ok(false);
            }
        }
        self.stamp(name, key, stamp);
        if let Some(recorded) = self.record.roles.get_mut(name) {
            memory::set(&mut recorded.attributes, attribute, new);
            recorded.has_default_login &= attribute != Attribute::Login || new.is_none();
        }
        Ok(true)
    }

    fn password(&self, name: &str) -> Option<Password> {
        self.declared.roles.entries.get(name)?.password.clone()
    }

    /// How an existing role differs from this value. A password that it has already is not set again, because poolers cannot log in for their
    /// present clients after a change of its salt.
    async fn difference(
        &self,
        name: &str,
        attribute: Attribute,
        value: &String,
    ) -> anyhow::Result<Option<String>> {
        let Some(role) = self.catalog.roles.get(name) else {
            return Ok(None);
        };
        if let Some(actual) = role.attributes.get(&attribute) {
            let key = attribute.key();
            return Ok((actual != value).then(|| {
                format!("the role {name:?} has {key} {actual}, and is declared with {value}")
            }));
        }
        let is_same = match (role.verifier.clone(), self.password(name)) {
            (Some(stored), Some(Password::Verifier(verifier))) => stored == verifier,
            (Some(stored), Some(Password::Text(text))) if self.catalog.version.at_least(10) => {
                let check = move || is_password(stored.expose(), text.expose());
                tokio::task::spawn_blocking(check).await? == Some(true)
            }
            (Some(stored), Some(Password::Text(text))) => {
                stored.expose() == md5(text.expose().as_bytes(), name)
            }
            (None, _) | (_, None) => false,
        };
        Ok((!is_same).then(|| format!("the role {name:?} does not have its declared password")))
    }

    /// What the server is to store. The password itself never reaches it.
    async fn verifier(&self, name: &str) -> anyhow::Result<Option<Secret>> {
        Ok(match self.password(name) {
            None => None,
            Some(_) if !self.occasion.writes() => Some("".into()),
            Some(Password::Verifier(verifier)) => Some(verifier),
            Some(Password::Text(text)) if self.catalog.version.at_least(10) => {
                let hash = move || scram_sha_256(text.expose().as_bytes());
                Some(tokio::task::spawn_blocking(hash).await?.into())
            }
            Some(Password::Text(text)) => Some(md5(text.expose().as_bytes(), name).into()),
        })
    }

    async fn memberships(&mut self, name: &str, keys: &Keys) -> anyhow::Result<()> {
        // The role is in neither record if it could not be created.
        let old = self
            .memory
            .roles
            .get(name)
            .filter(|_| self.record.roles.contains_key(name));
        let Some(old) = old.map(|it| it.member_of.clone()) else {
            return Ok(());
        };
        // A revocation that this member has seen may have been lost since, and one without a memory has seen none.
        let seen = self.memory.stamps.get(name);
        let has_seen = |key: &str| seen.is_some_and(|it| it.contains_key(key));
        let revoked = self.record.roles[name]
            .member_of
            .iter()
            .filter(|(group, state)| {
                has_seen(&membership_key(group))
                    || (**state == Membership::Granted && !has_seen(memory::SOURCE))
            });
        let revoked = revoked.map(|(group, _)| group);
        let groups = BTreeSet::from_iter(old.iter().chain(&keys.member_of).chain(revoked).cloned());
        for group in &groups {
            let is_wanted = keys.member_of.contains(group);
            if self
                .judge_membership(name, group, old.contains(group), is_wanted)
                .await?
                && let Some(old) = self.memory.roles.get_mut(name)
            {
                match is_wanted {
                    true => old.member_of.insert(group.clone()),
                    false => old.member_of.remove(group),
                };
            }
        }
        Ok(())
    }

    /// Returns whether the membership is dealt with.
    async fn judge_membership(
        &mut self,
        name: &str,
        group: &str,
        was_wanted: bool,
        is_wanted: bool,
    ) -> anyhow::Result<bool> {
        let key = membership_key(group);
        let recorded = self.record.roles[name].member_of.get(group);
        let values = [
            was_wanted,
            is_wanted,
            recorded.is_some_and(|it| *it != Membership::Left),
        ];
        // A grant that the record has lost altogether is older than any that was seen.
        if recorded.is_none()
            && is_wanted
            && let Some(role) = self.record.roles.get_mut(name)
        {
            role.stamps.entry(key.clone()).or_default();
        }
        match self.judge(name, &key, values.map(Some), |it| {
            Some(it.member_of.contains(group))
        }) {
            Verdict::Apply(_) if !self.membership(name, group, is_wanted).await? => {
                return Ok(false);
            }
            Verdict::Apply(stamp) | Verdict::Agreed(stamp) => self.stamp(name, &key, Some(stamp)),
            Verdict::Overruled => self.overrule(name, &key),
            Verdict::Omitted | Verdict::Unchanged => {}
        }
        Ok(true)
    }

    /// Grants or revokes a membership, and returns whether that is done.
    async fn membership(
        &mut self,
        name: &str,
        group: &str,
        is_wanted: bool,
    ) -> anyhow::Result<bool> {
        let recorded = self.record.roles[name].member_of.get(group).copied();
        let recorded = recorded.filter(|it| *it != Membership::Left);
        if recorded.is_some() == is_wanted && !self.occasion.takes_all() {
            return Ok(true);
        }
        if self.defers() {
            return Ok(false);
        }
        if let Some(reserved) = self.reserved_through(group).filter(|_| is_wanted) {
            self.outcome.failures.push(format!(
                "the role {name:?} cannot be a member of {group:?}, because {reserved:?} is a superuser or one of Howdah's own roles; remove it from member_of"
            ));
            return Ok(false);
        }
        let actual = self.catalog.roles.get(name);
        let has_it = actual.map(|it| {
            if is_wanted {
                it.has_rights_of(group)
            } else {
                it.has_any_right_of(group)
            }
        });
        // From PostgreSQL 16 on, the creator of a group has a grant without its rights, which GRANT and REVOKE would take for this one.
        let grants = actual
            .and_then(|it| it.grants.get(group))
            .filter(|_| self.catalog.version.at_least(16));
        let options = match (grants, actual) {
            (Some(_), Some(actual)) => format!(" WITH SET TRUE, INHERIT {}", actual.inherits),
            _ => String::new(),
        };
        let administers =
            grants.is_some_and(|all| all.iter().any(|it| it.admin && it.grantor.is_none()));
        let (role, quoted) = (quote_identifier(name), quote_identifier(group));
        let (state, step) = match (is_wanted, has_it) {
            (true, Some(false)) if !self.catalog.roles.contains_key(group) => {
                self.outcome.failures.push(format!(
                    "the role {name:?} cannot be a member of {group:?}, which does not exist; declare that role, or correct member_of"
                ));
                return Ok(false);
            }
            (true, Some(false)) => {
                let step = Step {
                    difference: format!("the role {name:?} is not a member of {group:?}"),
                    done: format!("made the role {name:?} a member of {group:?}"),
                    statement: format!("GRANT {quoted} TO {role}{options}"),
                    verifier: None,
                };
                (Membership::Granted, Some(step))
            }
            (true, Some(true) | None) => (recorded.unwrap_or(Membership::Found), None),
            (false, Some(true)) if recorded == Some(Membership::Granted) => {
                let step = Step {
                    difference: format!(
                        "the role {name:?} is a member of {group:?}, which has left its entry"
                    ),
                    done: format!("revoked the membership of the role {name:?} in {group:?}"),
                    statement: match administers {
                        true => format!("GRANT {quoted} TO {role} WITH SET FALSE, INHERIT FALSE"),
                        false => format!("REVOKE {quoted} FROM {role}"),
                    },
                    verifier: None,
                };
                (Membership::Left, Some(step))
            }
            (false, Some(true)) if self.occasion != Occasion::Compare => {
                self.outcome.notes.push(format!(
                    "the role {name:?} stays a member of {group:?}, because it was one before that was declared; to end it, run REVOKE {quoted} FROM {role}"
                ));
                (Membership::Left, None)
            }
            (false, _) => (Membership::Left, None),
        };
        if let Some(step) = step
            && !self.take(step).await?
        {
            return Ok(false);
        }
        if let Some(recorded) = self.record.roles.get_mut(name) {
            recorded.member_of.insert(group.to_owned(), state);
        }
        Ok(true)
    }
}
