//! Tests connecting over TLS to a Redis that requires a client certificate.

use std::fs;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;
use test_support::soon;

use super::RedisServer;
use crate::store::{
    ReplicaId, StoreTls,
    redis::RedisStore,
    testing::{backend, try_read},
};

/// Certificate and key in PEM.
type Pair = (Vec<u8>, Vec<u8>);

/// Generates a CA certificate, and a certificate for 127.0.0.1 signed by that CA.
fn certificates() -> (Vec<u8>, Pair) {
    let mut params = CertificateParams::new([]).expect("no names");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    // The CA needs its own name, because OpenSSL looks up issuers by name.
    let name = &mut params.distinguished_name;
    name.push(DnType::CommonName, "authority");
    let key = KeyPair::generate().expect("a key");
    let issuer = CertifiedIssuer::self_signed(params, key).expect("an authority");
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("an address");
    let certificate = params.signed_by(&key, &issuer).expect("signed");
    let pair = (certificate.pem().into(), key.serialize_pem().into());
    (issuer.pem().into(), pair)
}

#[tokio::test]
async fn a_store_over_tls_is_verified_and_sees_our_certificate() {
    let (authority, client) = certificates();
    let dir = TempDir::new().expect("a directory");
    let write = |name: &str, text: &[u8]| {
        let path = dir.path().join(name);
        fs::write(&path, text).expect("written");
        path.display().to_string()
    };
    let port = test_support::free_port().to_string();
    let server = RedisServer::start(&[
        "--tls-port",
        &port,
        "--tls-ca-cert-file",
        &write("ca.pem", &authority),
        "--tls-cert-file",
        &write("cert.pem", &client.0),
        "--tls-key-file",
        &write("key.pem", &client.1),
    ]);
    let url = format!("rediss://127.0.0.1:{port}/0");
    let open = async |tls: StoreTls| {
        let settings = crate::store::redis::Settings {
            tls,
            ..Default::default()
        };
        let opened =
            RedisStore::open_as(settings, Default::default(), &url, ReplicaId::new("a")).await;
        opened.expect("it may be away")
    };
    let ours = StoreTls {
        authority: Some(authority),
        client: Some(client),
    };

    let store = open(ours.clone()).await;
    soon("the store is up", async || {
        try_read(&*store, &backend("pay/us")).await.ok()
    })
    .await;

    // With only the system's CAs, the server's certificate is not trusted.
    let stranger = open(StoreTls {
        authority: None,
        ..ours
    })
    .await;
    soon("the certificate is not trusted", async || {
        let refused = try_read(&*stranger, &backend("pay/us")).await;
        let said = refused.expect_err("not trusted").to_string();
        said.contains("certificate").then_some(())
    })
    .await;
    drop(server);
}
