//! Opens many client connections that each make one request and then stay idle.

use std::{
    io::{self, Read},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use rcgen::{CertifiedKey, generate_simple_self_signed};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig, RootCertStore,
        client::Resumption,
        pki_types::{CertificateDer, ServerName},
    },
};

use crate::backend::{SMALL, header_end};

/// The timeout for one client to connect and get a response. A millisecond is normally enough, but
/// a busy machine may not schedule a process for seconds.
const PATIENCE: Duration = Duration::from_secs(30);

/// The certificate's host name.
const NAME: &str = "localhost";

/// A self-signed certificate generated for one benchmark run.
pub struct Identity {
    /// The PEM file that contains both the certificate and the key.
    pub file: PathBuf,
    connector: TlsConnector,
}

/// A set of open connections, each of which has completed one request.
#[derive(Debug, Default)]
pub struct Crowd {
    plain: Vec<TcpStream>,
    tls: Vec<tokio_rustls::client::TlsStream<TcpStream>>,
}

impl Identity {
    /// Generates a certificate and writes it to a file in `dir`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn new(dir: &Path) -> anyhow::Result<Self> {
        let CertifiedKey { cert, signing_key } = generate_simple_self_signed([NAME.to_owned()])?;
        let file = dir.join("identity.pem");
        std::fs::write(&file, cert.pem() + &signing_key.serialize_pem())?;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(cert))?;
        let builder = ClientConfig::builder_with_provider(Arc::new(network::tls::provider()));
        let mut config = builder
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        // Disable session resumption, because each connection represents a different client.
        config.resumption = Resumption::disabled();
        let connector = Arc::new(config).into();
        Ok(Self { file, connector })
    }
}

impl Crowd {
    /// Connects `size` clients one after another, over TLS if `identity` is given.
    ///
    /// # Errors
    /// Fails if a client does not get a 200 response within 30 s.
    pub async fn gather(
        size: usize,
        target: SocketAddr,
        identity: Option<&Identity>,
    ) -> anyhow::Result<Self> {
        let mut crowd = Self::default();
        for number in 1..=size {
            timeout(PATIENCE, crowd.join(target, identity))
                .await
                .unwrap_or_else(|_| bail!("no answer in {PATIENCE:?}"))
                .with_context(|| format!("client {number} of {size}"))?;
        }
        Ok(crowd)
    }

    async fn join(
        &mut self,
        target: SocketAddr,
        identity: Option<&Identity>,
    ) -> anyhow::Result<()> {
        let mut stream = TcpStream::connect(target).await?;
        stream.set_nodelay(true)?;
        match identity {
            Some(identity) => {
                let name = ServerName::try_from(NAME)?;
                let mut stream = identity.connector.connect(name, stream).await?;
                exchange(&mut stream, target).await?;
                self.tls.push(stream);
            }
            None => {
                exchange(&mut stream, target).await?;
                self.plain.push(stream);
            }
        }
        Ok(())
    }

    /// Closes all connections, and returns how many were still open.
    ///
    /// # Errors
    /// Fails if a socket operation fails.
    pub fn leave(self) -> anyhow::Result<usize> {
        let over_tls = self.tls.into_iter().map(|stream| stream.into_inner().0);
        let mut open = 0;
        for stream in self.plain.into_iter().chain(over_tls) {
            // This read does not block. An open TLS connection may have an unread session ticket,
            // so reading a byte also counts as open.
            match stream.into_std()?.read(&mut [0]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => open += 1,
                Ok(1) => open += 1,
                _ => {}
            }
        }
        Ok(open)
    }
}

/// Sends one request and reads the complete response.
///
/// # Errors
/// Fails if the status is not 200 or the connection breaks.
pub async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    target: SocketAddr,
) -> anyhow::Result<()> {
    let request = format!("GET {SMALL} HTTP/1.1\r\nhost: {target}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut answer = vec![0; 8 * 1024];
    let mut filled = 0;
    loop {
        let read = stream.read(&mut answer[filled..]).await?;
        ensure!(read > 0, "closed after {filled} bytes of its answer");
        filled += read;
        if let Some(header) = header_end(&answer[..filled]) {
            let text = String::from_utf8_lossy(&answer[..header]).to_ascii_lowercase();
            ensure!(text.starts_with("http/1.1 200"), "{text}");
            let length = text
                .lines()
                .find_map(|line| line.strip_prefix("content-length:"));
            let length: usize = length.context("no length")?.trim().parse()?;
            if filled >= header + length {
                return Ok(());
            }
        }
    }
}
