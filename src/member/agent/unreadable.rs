//! Logs documents in the store that cannot be parsed. The cluster carries on without them.

use std::collections::BTreeMap;

use howdah_core::cluster::{Cluster, Unreadable};
use howdah_core::types::Revision;

/// How many characters of a document are logged.
const MAX_LOGGED_CHARS: usize = 100;

/// The revision of each unreadable document that has been logged, by key.
#[derive(Debug, Default)]
pub(crate) struct LoggedDocuments(BTreeMap<String, Revision>);

impl LoggedDocuments {
    /// Logs the documents of this snapshot that cannot be parsed, each once per revision.
    pub(crate) fn log_unreadable(&mut self, cluster: &Cluster) {
        for document in self.unreported(cluster) {
            let beginning: String = document.text.chars().take(MAX_LOGGED_CHARS).collect();
            let more = if beginning.len() < document.text.len() {
                " and so on"
            } else {
                ""
            };
            tracing::warn!(
                "the store's key {} cannot be understood and is not used; correct or delete it: {beginning:?}{more}",
                document.key
            );
        }
    }

    fn unreported<'a>(&mut self, cluster: &'a Cluster) -> Vec<&'a Unreadable> {
        let unreadable = &cluster.unreadable;
        self.0
            .retain(|key, _| unreadable.iter().any(|document| document.key == *key));
        unreadable
            .iter()
            .filter(|document| {
                self.0.insert(document.key.clone(), document.revision) != Some(document.revision)
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_is_named_once_until_it_changes() {
        let broken = |revision| Cluster {
            unreadable: vec![Unreadable {
                key: "sync".to_owned(),
                revision: Revision(revision),
                text: "{".to_owned(),
            }],
            ..Cluster::default()
        };
        let mut named = LoggedDocuments::default();
        let mut unreported = |cluster: &Cluster| named.unreported(cluster).len();
        assert_eq!((unreported(&broken(1)), unreported(&broken(1))), (1, 0));
        assert_eq!(unreported(&broken(2)), 1);
        assert_eq!(unreported(&Cluster::default()), 0);
        assert_eq!(unreported(&broken(2)), 1, "it was gone meanwhile");
    }
}
