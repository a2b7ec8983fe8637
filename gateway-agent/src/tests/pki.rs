//! Temporary certificate authorities (CAs) and certificates for tests.

use std::{fs, path::PathBuf, sync::Arc};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::{
    ClientConfig, RootCertStore, SupportedProtocolVersion,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

/// A test CA, with a temporary directory for the certificates that it signs.
pub(crate) struct Authority {
    pub(crate) dir: tempfile::TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::new([]).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let authority = Self {
            dir: tempfile::tempdir().expect("a directory"),
            issuer: CertifiedIssuer::self_signed(params, key).expect("a certificate"),
        };
        authority.write("ca.pem", &authority.issuer.pem());
        authority
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("written");
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Issues a certificate for `names`, and writes it to `{file}.pem` and `{file}.key`.
    pub(crate) fn sign(&self, file: &str, names: &[&str]) -> CertificateDer<'static> {
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        self.issue(file, &CertificateParams::new(names).expect("good names"))
    }

    /// Issues a certificate without names that is valid in `years`, and writes it to `{file}.pem`
    /// and `{file}.key`.
    pub(crate) fn sign_for_years(&self, file: &str, years: std::ops::Range<i32>) {
        let mut params = CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(years.start, 1, 1);
        params.not_after = rcgen::date_time_ymd(years.end, 1, 1);
        self.issue(file, &params);
    }

    fn issue(&self, file: &str, params: &CertificateParams) -> CertificateDer<'static> {
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("signed");
        self.write(&format!("{file}.pem"), &certificate.pem());
        self.write(&format!("{file}.key"), &key.serialize_pem());
        certificate.der().clone()
    }

    /// Returns the host file entry that refers to the certificate and key named `file`.
    pub(crate) fn pair(&self, file: &str) -> String {
        let path = |end| self.path(&format!("{file}.{end}")).display().to_string();
        let cert = path("pem");
        let key = path("key");
        format!("{{cert_file: {cert}, key_file: {key}}}")
    }

    /// Returns a host file with one TLS listener that uses the given certificates and extra
    /// settings.
    pub(crate) fn host(&self, files: &[&str], settings: &str) -> String {
        let pairs: Vec<_> = files.iter().map(|file| self.pair(file)).collect();
        let pairs = pairs.join(", ");
        format!(
            "listeners: [{{address: \"127.0.0.1:0\", tls: {{certificates: [{pairs}]{settings}}}}}]"
        )
    }

    /// Returns a TLS client configuration that trusts this CA.
    pub(crate) fn client(&self, identity: Option<(&Self, &str)>) -> ClientConfig {
        self.client_of(identity, rustls::DEFAULT_VERSIONS)
    }

    /// Returns a TLS client configuration that trusts this CA and supports only the given TLS
    /// versions.
    pub(crate) fn client_of(
        &self,
        identity: Option<(&Self, &str)>,
        versions: &[&'static SupportedProtocolVersion],
    ) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).expect("an authority");
        let provider = Arc::new(network::tls::provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .expect("known versions")
            .with_root_certificates(roots);
        let Some((authority, file)) = identity else {
            return builder.with_no_client_auth();
        };
        let read = |end| fs::read(authority.path(&format!("{file}.{end}"))).expect("signed");
        let chain = vec![CertificateDer::from_pem_slice(&read("pem")).expect("PEM")];
        let key = PrivateKeyDer::from_pem_slice(&read("key")).expect("PEM");
        builder.with_client_auth_cert(chain, key).expect("a pair")
    }
}
