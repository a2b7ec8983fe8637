//! The files that change while an agent runs: its fleet file, its host file and its certificate.
//! Each file is replaced by a rename, so that the agent never reads a partial one.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SerialNumber};
use tempfile::TempDir;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, pki_types::CertificateDer};

/// The certificate's host name.
pub(crate) const NAME: &str = "shop.example";

/// The timeouts of the service that never responds, which alternate between rounds. A request's
/// duration shows which one is active.
pub(crate) const PATIENCE_MS: [u64; 2] = [700, 100];

/// The limits on the number of request headers, which alternate between rounds.
pub(crate) const MAX_HEADERS: [usize; 2] = [60, 90];

/// The addresses of the backends in the fleet file.
#[derive(Debug)]
pub(crate) struct Behind {
    /// Two endpoints of one backend.
    pub(crate) pay: [SocketAddr; 2],
    pub(crate) chat: SocketAddr,
    pub(crate) grpc: SocketAddr,
    /// A backend that accepts connections and never responds.
    pub(crate) mute: SocketAddr,
}

/// The agent's files, and the CA that signs its certificates.
pub(crate) struct Files {
    dir: TempDir,
    behind: Behind,
    authority: CertifiedIssuer<'static, KeyPair>,
}

impl Files {
    /// Creates the files for round 0.
    pub(crate) fn new(behind: Behind) -> Self {
        let mut params = CertificateParams::new([]).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let files = Self {
            dir: TempDir::with_prefix("rampmeter-reload-").expect("a directory"),
            behind,
            authority: CertifiedIssuer::self_signed(params, key).expect("a certificate"),
        };
        files.change_certificate(0);
        files.change_host(0);
        files.change_fleet(0);
        files
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn fleet(&self) -> PathBuf {
        self.dir().join("fleet.yaml")
    }

    pub(crate) fn host(&self) -> PathBuf {
        self.dir().join("host.yaml")
    }

    pub(crate) fn access_log(&self) -> PathBuf {
        self.dir().join("access.log")
    }

    /// Returns this round's endpoints of `pay/us-east`: the first, both, or the second. The list is
    /// sorted because its order has no meaning.
    pub(crate) fn endpoints(&self, round: usize) -> Vec<String> {
        let [a, b] = self.behind.pay;
        let endpoints = match round % 3 {
            0 => vec![a],
            1 => vec![a, b],
            _ => vec![b],
        };
        let mut endpoints: Vec<_> = endpoints.iter().map(|at| format!("http://{at}")).collect();
        endpoints.sort();
        endpoints
    }

    /// Writes this round's fleet file, which changes a timeout, a route and the endpoints.
    pub(crate) fn change_fleet(&self, round: usize) {
        let service = |name: &str, prefixes: &str, more: &str, endpoints: &[String]| {
            format!(
                "  {name}:\n    routes: [{prefixes}]\n{more}    \
                 backends: {{us-east: {{endpoints: {endpoints:?}}}}}\n"
            )
        };
        let Behind {
            chat, grpc, mute, ..
        } = self.behind;
        let one = |address: SocketAddr| [format!("http://{address}")];
        let pay = format!("{{path_prefix: /pay}}, {{path_prefix: /round-{round}}}");
        let patience = PATIENCE_MS[round % 2];
        let patience =
            format!("    timeouts: {{total: {patience}ms}}\n    breaker: {{mode: DISABLED}}\n");
        let upgrades = "    upgrades: [websocket]\n";
        let health = "{path_prefix: /grpc.health.v1.Health}";
        let text = [
            "pops: {pop0: {region_order: [us-east]}}\nservices:\n".to_owned(),
            service("pay", &pay, "", &self.endpoints(round)),
            service("chat", "{path_prefix: /chat}", upgrades, &one(chat)),
            service("health", health, "", &one(grpc)),
            service("mute", "{path_prefix: /mute}", &patience, &one(mute)),
        ];
        replace(&self.fleet(), &text.concat());
    }

    /// Writes this round's host file, which changes the header limit and whether requests are
    /// logged.
    pub(crate) fn change_host(&self, round: usize) {
        let live = self.dir().join("live");
        let [log, cert, key] = [
            self.access_log(),
            live.join("tls.pem"),
            live.join("tls.key"),
        ];
        let [log, cert, key] = [&log, &cert, &key].map(|path| path.display());
        let text = format!(
            "listeners:\n  - {{address: \"127.0.0.1:0\"}}\n  - address: \"127.0.0.1:0\"\n    \
             tls: {{certificates: [{{cert_file: {cert}, key_file: {key}}}]}}\n\
             limits: {{max_headers: {}}}\naccess_log: {{file: {log}, sample: {}}}\n",
            MAX_HEADERS[round % 2],
            f64::from(u8::from(is_logged(round))),
        );
        replace(&self.host(), &text);
    }

    /// Writes a new key and a certificate whose serial number identifies the round. Both change
    /// atomically, through the rename of a symlink to their directory.
    pub(crate) fn change_certificate(&self, round: usize) -> CertificateDer<'static> {
        let mut params = CertificateParams::new([NAME.to_owned()]).expect("a good name");
        params.serial_number = Some(SerialNumber::from(round as u64 + 1));
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.authority).expect("signed");
        let folder = self.dir().join(format!("certificate-{round}"));
        fs::create_dir(&folder).expect("made");
        fs::write(folder.join("tls.pem"), certificate.pem()).expect("written");
        fs::write(folder.join("tls.key"), key.serialize_pem()).expect("written");
        let link = self.dir().join("live.new");
        symlink(&folder, &link).expect("linked");
        fs::rename(link, self.dir().join("live")).expect("renamed");
        certificate.der().clone()
    }

    /// Returns a TLS client configuration that trusts the test CA and offers the given ALPN
    /// protocols.
    pub(crate) fn client(&self, protocols: &[&str]) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots
            .add(self.authority.der().clone())
            .expect("an authority");
        let mut config = ClientConfig::builder_with_provider(Arc::new(network::tls::provider()))
            .with_safe_default_protocol_versions()
            .expect("known versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let protocols = protocols.iter().map(|name| name.as_bytes().to_vec());
        config.alpn_protocols = protocols.collect();
        config
    }
}

/// Returns whether successful requests are logged in this round.
pub(crate) fn is_logged(round: usize) -> bool {
    round % 2 == 1
}

fn replace(path: &Path, text: &str) {
    let beside = path.with_extension("new");
    fs::write(&beside, text).expect("written");
    fs::rename(beside, path).expect("renamed");
}
