//! The listening socket: a change of address, TLS and client certificates.

use super::*;

#[tokio::test]
async fn the_port_is_left_for_another_address_of_its_own_and_a_taken_one_is_tried_again() {
    let mut server = server(ApiSettings::default()).await;
    let port = server.address.port();
    let listen = |server: &Server, listen: String| {
        let settings = ApiSettings {
            listen,
            ..(**server.settings.borrow()).clone()
        };
        server.settings.send_replace(Arc::new(settings));
    };
    let answers = async |address: SocketAddr| {
        let asked = async {
            while TcpStream::connect(address).await.is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        // An outgoing connection may hold the port for a moment, and the listener retries only after about ten seconds.
        let asked = tokio::time::timeout(Duration::from_secs(30), asked).await;
        asked.unwrap_or_else(|_| panic!("nobody listens on {address}"));
    };
    listen(&server, format!("0.0.0.0:{port}"));
    let another: SocketAddr = format!("127.0.0.2:{port}").parse().unwrap();
    answers(another).await;
    server.address = another;
    assert_eq!(server.ask("GET", "/primary", None).await.0, 200);

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let wanted = taken.local_addr().unwrap();
    listen(&server, wanted.to_string());
    assert_eq!(
        server.ask("GET", "/primary", None).await.0,
        200,
        "as before"
    );
    drop(taken);
    listen(&server, wanted.to_string());
    answers(wanted).await;
    server.address = wanted;
    assert_eq!(server.ask("GET", "/primary", None).await.0, 200);
}

#[tokio::test]
async fn tls_with_client_certificates_and_reload() {
    let folder = tempfile::tempdir().unwrap();
    let path = |file: &str| folder.path().join(file).to_str().unwrap().to_owned();
    let write_identity = |prefix: &str| {
        let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
        std::fs::write(path(&format!("{prefix}.crt")), made.cert.pem()).unwrap();
        std::fs::write(
            path(&format!("{prefix}.key")),
            made.signing_key.serialize_pem(),
        )
        .unwrap();
    };
    write_identity("server");
    write_identity("client");
    let tls = TlsSettings {
        certfile: path("server.crt"),
        keyfile: Some(path("server.key")),
        keyfile_password: Some("secret".into()),
        cafile: Some(path("client.crt")),
        ciphers: None,
        allow_plain: false,
        verify_client: VerifyClient::Optional,
    };
    // Encrypt the key files, as is good practice.
    let locked = |prefix: &str, password: &str| {
        let key = path(&format!("{prefix}.key"));
        let pem = std::fs::read_to_string(&key).unwrap();
        let info = rcgen::KeyPair::from_pem(&pem).unwrap().serialize_der();
        let encrypted = pkcs8::PrivateKeyInfoRef::try_from(info.as_slice())
            .unwrap()
            .encrypt_with_params(
                pkcs8::pkcs5::pbes2::Parameters::generate_pbkdf2_sha256_aes256cbc(
                    1000,
                    b"saltsalt",
                    [7; 16],
                )
                .unwrap(),
                password,
            )
            .unwrap();
        use base64::Engine as _;
        let body = base64::engine::general_purpose::STANDARD.encode(encrypted.as_bytes());
        let pem = format!(
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\n{body}\n-----END ENCRYPTED PRIVATE KEY-----\n"
        );
        std::fs::write(key, pem).unwrap();
    };
    locked("server", "secret");
    locked("client", "client's");
    let suites = |ciphers: &str| {
        let ciphers = Some(ciphers.to_owned());
        let tls = TlsSettings {
            ciphers,
            ..tls.clone()
        };
        let config = tls::server_config(&tls, howdah_tls::provider()).unwrap();
        config.crypto_provider().cipher_suites.len()
    };
    assert_eq!([suites("AES256"), suites("RC4")], [3 + 2, 3]);
    for (password, why) in [
        (None, "is encrypted; its password is needed"),
        (Some("wrong"), "is wrong"),
    ] {
        let tls = TlsSettings {
            keyfile_password: password.map(Secret::from),
            ..tls.clone()
        };
        let refused = tls::server_config(&tls, howdah_tls::provider())
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains("server.key") && refused.contains(why),
            "{refused}"
        );
    }
    let server = server(ApiSettings {
        tls: Some(tls),
        ..ApiSettings::default()
    })
    .await;
    let url = format!("https://localhost:{}/patroni", server.address.port());
    let call = |settings: howdah_peers::ClientSettings, method: Method, endpoint: &'static str| {
        let url = url.clone();
        async move {
            howdah_peers::Client::new(&settings)
                .unwrap()
                .call(method, &url, endpoint, None, Duration::from_secs(10))
                .await
        }
    };
    let lenient = howdah_peers::ClientSettings::default();
    assert_eq!(
        call(lenient.clone(), Method::GET, "primary")
            .await
            .unwrap()
            .status,
        200
    );
    let refused = call(lenient, Method::POST, "sigterm").await.unwrap();
    assert_eq!(
        (refused.status, refused.body.as_str()),
        (403, "client certificate required")
    );
    let full = howdah_peers::ClientSettings {
        cacert: Some(path("server.crt")),
        certfile: Some(path("client.crt")),
        keyfile: Some(path("client.key")),
        keyfile_password: Some("client's".into()),
        verify: howdah_peers::Verify::Full,
        ..howdah_peers::ClientSettings::default()
    };
    assert_eq!(
        call(full.clone(), Method::POST, "sigterm")
            .await
            .unwrap()
            .status,
        202
    );
    // A renewed certificate is served after a reload, without a new port.
    write_identity("server");
    server.settings.send_modify(|_| {});
    let renewed = async {
        while call(full.clone(), Method::GET, "primary").await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let reloaded = tokio::time::timeout(Duration::from_secs(10), renewed).await;
    assert!(reloaded.is_ok(), "the renewed certificate is never served");
    let stranger = howdah_peers::ClientSettings {
        cacert: Some(path("client.crt")),
        ..full.clone()
    };
    assert!(matches!(
        call(stranger, Method::GET, "primary").await,
        Err(howdah_peers::CallError::NotSent(_))
    ));

    // With `Required`, health checks need the certificate too.
    let lenient = howdah_peers::ClientSettings::default();
    assert_eq!(
        call(lenient.clone(), Method::GET, "primary")
            .await
            .unwrap()
            .status,
        200
    );
    server.settings.send_modify(|settings| {
        let mut next = (**settings).clone();
        next.tls.as_mut().unwrap().verify_client = VerifyClient::Required;
        *settings = Arc::new(next);
    });
    let refused = async {
        while call(lenient.clone(), Method::GET, "primary").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let refused = tokio::time::timeout(Duration::from_secs(10), refused).await;
    assert!(refused.is_ok(), "whoever shows no certificate is let in");
    assert_eq!(
        call(full, Method::GET, "primary").await.unwrap().status,
        200
    );
}

/// The certificate is like one from `openssl req -x509`, and serves as CA, server and client certificate.
#[tokio::test]
async fn one_self_signed_certificate_is_enough_for_servers_and_clients() {
    let mut wanted = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    wanted.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = wanted.self_signed(&key).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("patroni.pem");
    std::fs::write(&file, certificate.pem() + &key.serialize_pem()).unwrap();
    let file = file.to_str().unwrap().to_owned();
    let server = server(ApiSettings {
        tls: Some(TlsSettings {
            certfile: file.clone(),
            keyfile: None,
            keyfile_password: None,
            cafile: Some(file.clone()),
            ciphers: None,
            allow_plain: false,
            verify_client: VerifyClient::Required,
        }),
        ..ApiSettings::default()
    })
    .await;
    let url = format!("https://localhost:{}/patroni", server.address.port());
    for verify in [howdah_peers::Verify::Full, howdah_peers::Verify::Chain] {
        let settings = howdah_peers::ClientSettings {
            cacert: Some(file.clone()),
            certfile: Some(file.clone()),
            verify,
            ..howdah_peers::ClientSettings::default()
        };
        let client = howdah_peers::Client::new(&settings).unwrap();
        let call = client.call(Method::GET, &url, "primary", None, Duration::from_secs(10));
        assert_eq!(call.await.unwrap().status, 200, "{verify:?}");
    }
}
