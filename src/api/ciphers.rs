//! `restapi.ciphers`: applies an OpenSSL cipher list (openssl-ciphers(1)) to the suites that this program supports. As in OpenSSL, the list does
//! not affect TLS 1.3.

use rustls::CipherSuite;

/// The cipher suites of TLS 1.2, by their names in OpenSSL.
const SUITES: [(&str, CipherSuite); 6] = [
    (
        "ECDHE-ECDSA-AES256-GCM-SHA384",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "ECDHE-RSA-AES256-GCM-SHA384",
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "ECDHE-ECDSA-CHACHA20-POLY1305",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "ECDHE-RSA-CHACHA20-POLY1305",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "ECDHE-ECDSA-AES128-GCM-SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "ECDHE-RSA-AES128-GCM-SHA256",
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ),
];

/// The suites of TLS 1.2 that the list allows.
pub(super) fn allowed(list: &str) -> Vec<CipherSuite> {
    let mut allowed = [false; SUITES.len()];
    let mut banned = [false; SUITES.len()];
    for item in list.split([':', ',', ' ', ';']) {
        let (operator, words) = match item.chars().next() {
            Some(operator @ ('!' | '-')) => (operator, &item[1..]),
            // `+` only changes the order, and `@` sets an order or a security level that all these suites meet.
            Some('+' | '@') | None => continue,
            Some(_) => ('+', item),
        };
        for (at, (name, _)) in SUITES.iter().enumerate() {
            if words.split('+').all(|word| is(name, word)) {
                banned[at] |= operator == '!';
                allowed[at] = operator == '+' && !banned[at];
            }
        }
    }
    let left = SUITES.iter().zip(allowed).filter(|(_, allowed)| *allowed);
    left.map(|((_, suite), _)| *suite).collect()
}

/// Whether an OpenSSL keyword selects this suite. Keywords that select none of the supported suites need not be listed.
fn is(name: &str, word: &str) -> bool {
    match word {
        "ALL" | "DEFAULT" | "HIGH" | "TLSv1.2" => true,
        "ECDH" | "ECDHE" | "EECDH" | "kECDHE" | "kEECDH" => true,
        "aRSA" => name.contains("-RSA-"),
        "aECDSA" | "ECDSA" => name.contains("-ECDSA-"),
        "AES" | "AESGCM" | "FIPS" => name.contains("-AES"),
        "AES128" | "AES256" | "CHACHA20" => name.contains(word),
        _ => name == word,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are the output of OpenSSL 3.0's `openssl ciphers -s -tls1_2 LIST`, abbreviated to key type and cipher.
    #[test]
    fn a_list_means_what_it_means_to_openssl() {
        for (list, wanted) in [
            ("DEFAULT", "e256 r256 eCC rCC e128 r128"),
            ("HIGH:!aNULL:!MD5:@STRENGTH", "e256 r256 eCC rCC e128 r128"),
            ("ECDHE+AESGCM", "e256 r256 e128 r128"),
            (
                "EECDH+ECDSA+AESGCM EECDH+aRSA+AESGCM",
                "e256 r256 e128 r128",
            ),
            ("ECDHE-RSA-AES128-GCM-SHA256,AES256", "e256 r256 r128"),
            ("HIGH:-AES256:+AES128", "eCC rCC e128 r128"),
            ("ALL:!AES:AES128", "eCC rCC"),
            ("ALL:-AES:AES128", "eCC rCC e128 r128"),
            ("!TLSv1.2:ALL", ""),
            ("RSA:DHE:AES128-SHA:MEDIUM", ""),
            ("", ""),
        ] {
            let short = |suite: &CipherSuite| {
                let (name, _) = SUITES.iter().find(|(_, known)| known == suite).unwrap();
                let key = if name.contains("-RSA-") { "r" } else { "e" };
                let cipher = ["256", "128"]
                    .into_iter()
                    .find(|bits| name.contains(&format!("AES{bits}")));
                format!("{key}{}", cipher.unwrap_or("CC"))
            };
            let found: Vec<String> = allowed(list).iter().map(short).collect();
            assert_eq!(found.join(" "), wanted, "{list}");
        }
    }
}
