//! Changes a document that others may change at the same time.

use anyhow::{Context as _, bail};
use howdah_core::cluster::{Cluster, Primaries, wire};
use howdah_core::types::Revision;
use serde_json::{Map, Value};

use super::{Dcs, Document, Expect, Freshness, Refusal, Write};

/// Members that start together write the configuration at the same moment.
const MAX_ATTEMPTS: usize = 5;

/// The contents of a document.
pub trait Editable: Clone + PartialEq {
    const DOCUMENT: Document;

    fn read(cluster: &Cluster) -> Option<(Self, Option<Revision>)>;
    fn text(&self) -> String;
}

/// The dynamic configuration.
impl Editable for Map<String, Value> {
    const DOCUMENT: Document = Document::Config;

    fn read(cluster: &Cluster) -> Option<(Self, Option<Revision>)> {
        let stored = cluster.config.as_ref()?;
        Some((stored.data.clone(), Some(stored.revision)))
    }

    fn text(&self) -> String {
        wire::config_text(self)
    }
}

impl Editable for Primaries {
    const DOCUMENT: Document = Document::Primaries;

    fn read(cluster: &Cluster) -> Option<(Self, Option<Revision>)> {
        Some((cluster.primaries.clone(), cluster.primaries.revision))
    }

    fn text(&self) -> String {
        wire::primaries_text(self)
    }
}

/// Applies `change` to the latest document, and writes the result if it differs. After a conflict, `change` is called again with the new document.
/// It succeeds only if the store is known to hold the result.
pub async fn edit<D: Editable, T>(
    store: &dyn Dcs,
    mut change: impl AsyncFnMut(&Cluster, &mut D) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let key = D::DOCUMENT.key();
    for _ in 0..MAX_ATTEMPTS {
        let cluster = store
            .load(Freshness::Latest)
            .await
            .context("cannot read the store")?;
        let (stored, revision) =
            D::read(&cluster).with_context(|| format!("the store has no document `{key}`"))?;
        let mut changed = stored.clone();
        let result = change(&cluster, &mut changed).await?;
        if changed == stored {
            return Ok(result);
        }
        match store
            .put(D::DOCUMENT, &changed.text(), Expect::unchanged(revision))
            .await
        {
            Write::Done(_) => return Ok(result),
            Write::Refused(Refusal::Precondition) => {}
            Write::Refused(Refusal::Rejected(why)) => {
                bail!("the store refuses the change of `{key}`: {why}")
            }
            Write::Unknown(error) => {
                bail!("the store has not confirmed the change of `{key}`: {error}")
            }
        }
    }
    bail!("others keep changing `{key}` in the store")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use howdah_support::clock;
    use serde_json::json;

    use super::*;
    use crate::dcs::Identity;
    use crate::dcs::memory::{Fault, MemoryStore};

    #[tokio::test]
    async fn only_a_conflict_is_tried_again_and_only_a_confirmed_write_succeeds() {
        let limit = Duration::from_secs(30);
        let identity = Identity {
            name: None,
            base: "/demo".to_owned(),
            group: None,
            ttl: limit,
            retry_timeout: limit,
        };
        let store = MemoryStore::new(clock::now).handle(&identity);
        store
            .put(Document::Config, r#"{"a": 1}"#, Expect::Anything)
            .await;
        let adding = async |_: &_, data: &mut Map<String, Value>| {
            if data["a"] == 1 {
                store
                    .put(Document::Config, r#"{"a": 2}"#, Expect::Anything)
                    .await;
            }
            data.insert("b".to_owned(), 3.into());
            Ok(())
        };
        edit(&*store, adding).await.unwrap();
        let stored = store.load(Freshness::Latest).await.unwrap().config.unwrap();
        assert_eq!(Value::from(stored.data), json!({"a": 2, "b": 3}));

        for (fault, text) in [
            (Fault::ReadOnly, "refuses the change"),
            (Fault::Unreachable, "has not confirmed"),
        ] {
            let failing = async |_: &_, data: &mut Map<String, Value>| {
                store.set_fault(fault);
                data.clear();
                Ok(())
            };
            let error = edit(&*store, failing).await.unwrap_err().to_string();
            assert!(error.contains(text), "{error}");
            store.set_fault(Fault::None);
        }
        store.set_fault(Fault::ReadOnly);
        edit(&*store, async |_, _: &mut Primaries| Ok(()))
            .await
            .unwrap();
    }
}
