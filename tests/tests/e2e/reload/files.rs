//! The files of an agent that change while it runs: its fleet file, its host file and its
//! certificate. Each is replaced by renaming, so that no reader gets half of one.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SerialNumber};
use tempfile::TempDir;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto::ring, pki_types::CertificateDer};

/// The certificate's host name.
pub(crate) const NAME: &str = "shop.example";

/// Time-outs of the service that never answers, in turn; the duration of a request shows which
/// one is in force.
pub(crate) const PATIENCE_MS: [u64; 2] = [700, 100];

/// Header fields that a request may have, in turn.
pub(crate) const MAX_HEADERS: [usize; 2] = [60, 90];

/// Backends as the fleet file has them.
#[derive(Debug)]
pub(crate) struct Behind {
    /// Two endpoints of one backend.
    pub(crate) pay: [SocketAddr; 2],
    pub(crate) chat: SocketAddr,
    pub(crate) grpc: SocketAddr,
    /// Takes connections and says nothing.
    pub(crate) mute: SocketAddr,
}

/// The files, and the authority that signs.
pub(crate) struct Files {
    dir: TempDir,
    behind: Behind,
    authority: CertifiedIssuer<'static, KeyPair>,
}

impl Files {
    /// As they are in round 0.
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

    /// The endpoints of `pay/us-east` in this round: one, both, or the other. Sorted, as
    /// their order says nothing.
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

    /// Another time-out, another route, other endpoints.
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

    /// Another limit, and every request or none in the access log.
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

    /// A new key and a new certificate, whose serial number is the round's. Both change
    /// in one rename: that of a link to their folder.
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

    /// A client that trusts the authority, and offers these protocols.
    pub(crate) fn client(&self, protocols: &[&str]) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots
            .add(self.authority.der().clone())
            .expect("an authority");
        let mut config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("known versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let protocols = protocols.iter().map(|name| name.as_bytes().to_vec());
        config.alpn_protocols = protocols.collect();
        config
    }
}

/// Whether requests of this round are logged.
pub(crate) fn is_logged(round: usize) -> bool {
    round % 2 == 1
}

fn replace(path: &Path, text: &str) {
    let beside = path.with_extension("new");
    fs::write(&beside, text).expect("written");
    fs::rename(beside, path).expect("renamed");
}
