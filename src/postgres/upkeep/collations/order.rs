//! Tells whether two libraries sort alike, by letting each sort the same sample.
//!
//! The sample has the letters, digits and punctuation of common scripts. It leaves out rare and new characters, which nearly every release moves.
//! Its digests are stored, so a change to it needs another field in `record`.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::catalog::Collation;
use crate::sql::{Session, SqlError};

/// The first and last code point of each range.
const CHARACTERS: [(i32, i32); 21] = [
    (0x20, 0x7E),   // ASCII
    (0xA0, 0x17F),  // Latin letters with accents
    (0x218, 0x21B), // Romanian
    (0x391, 0x3A1), // Greek
    (0x3A3, 0x3CE),
    (0x400, 0x45F), // Cyrillic
    (0x5D0, 0x5EA), // Hebrew
    (0x621, 0x63A), // Arabic
    (0x641, 0x64A),
    (0x660, 0x669),
    (0x905, 0x939),   // Devanagari
    (0xE01, 0xE2E),   // Thai
    (0x1EA0, 0x1EF9), // Vietnamese
    (0x2013, 0x2014), // dashes
    (0x2018, 0x2019), // quotation marks
    (0x201C, 0x201D),
    (0x20AC, 0x20AC), // euro
    (0x3041, 0x3093), // Hiragana
    (0x30A1, 0x30F3), // Katakana
    (0x4E00, 0x4E3F), // Han
    (0xAC00, 0xAC3F), // Hangul
];

/// Some languages sort these as one letter.
const DIGRAPHS: &str = "aa ae ch cs dd dz ff gy ij lj ll ly ng nj ny oe ph rh ss sz th ty ue zs";

/// The digest of a collation's order of the sample.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Order(String);

impl Order {
    /// An order that no library has, for a database in which only some indexes have been rebuilt, or that comes from an unknown system.
    pub(super) fn mixed() -> Order {
        Order("mixed".to_owned())
    }

    /// Lets the server sort. Returns `None` if it cannot use the collation.
    pub(super) async fn of(
        session: &Session,
        collation: &Collation,
    ) -> Result<Option<Order>, SqlError> {
        // In another encoding, chr() takes the bytes of a single-byte one, and otherwise only ASCII. Each character stands alone, at the start of a
        // word and within one, because a library may ignore punctuation until all letters are equal.
        let query = format!(
            "SELECT array_agg(rank ORDER BY convert_to(word, getdatabaseencoding())) FROM (SELECT word, dense_rank() OVER (ORDER BY word COLLATE {}) AS rank \
             FROM (SELECT chr(code) FROM unnest($1::int[], $2::int[]) AS range (first, last), generate_series(first, last) AS code \
                   WHERE code < 128 OR getdatabaseencoding() = 'UTF8' OR code < 256 AND pg_encoding_max_length(pg_char_to_encoding(getdatabaseencoding())) = 1 \
                   UNION ALL SELECT regexp_split_to_table($3, ' ')) AS sample (part), \
             unnest(ARRAY[part, part || 'B', 'a' || part || 'b']) AS word) ranks",
            collation.name.as_deref().unwrap_or("\"default\"")
        );
        let (firsts, lasts): (Vec<i32>, Vec<i32>) = CHARACTERS.into_iter().unzip();
        let ranks: Vec<i64> = match session
            .query_one(&query, &[&firsts, &lasts, &DIGRAPHS])
            .await
        {
            Ok(row) => row.get(0),
            Err(error) if super::may_pass(&error) => return Err(error),
            Err(_) => return Ok(None),
        };
        let digest = Sha256::digest(Vec::from_iter(ranks.iter().flat_map(|it| it.to_be_bytes())));
        Ok(Some(Order(hex::encode(&digest[..8]))))
    }
}
