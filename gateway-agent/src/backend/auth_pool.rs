//! One core's connection pools for `forward_auth` services. These connections count towards the
//! same limit as connections to backends.

use std::{
    cell::{Cell, RefCell},
    collections::{HashMap, VecDeque},
    error::Error,
    iter::successors,
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use futures_util::{
    FutureExt,
    future::{LocalBoxFuture, Shared},
};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Empty};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use network::{ATTEMPT_DELAY, alternate_families, fetch::Authorities, race};
use reqwest::Url;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{net::TcpStream, time::Instant};
use tokio_rustls::TlsConnector;

use crate::{
    backend::connections::{Connections, run},
    config::external::FileValue,
    stream::Stream,
};

/// The maximum size in bytes of the response body that is relayed to the client when the auth
/// service rejects a request. A larger body is omitted.
const MAX_BODY_BYTES: usize = 256 << 10;

/// The `User-Agent` sent to the auth service when the client did not send one.
const USER_AGENT: HeaderValue =
    HeaderValue::from_static(concat!("rampmeter/", env!("CARGO_PKG_VERSION")));

type Sender = http1::SendRequest<Empty<Bytes>>;
type Lookup = Shared<LocalBoxFuture<'static, Result<Vec<SocketAddr>, AskError>>>;

/// The reason why a request to the auth service got no response.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum AskError {
    #[error(
        "cannot open another connection to the auth service: upstream.max_connections or the \
         open file limit is reached"
    )]
    Limit,
    #[error("{0}")]
    Failed(String),
}

pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    /// The response body, or `None` if it exceeded `MAX_BODY_BYTES`.
    pub(crate) body: Option<Bytes>,
}

/// The connection pools for the `forward_auth` services of one configuration, keyed by the
/// service's address and by the set of trusted CAs.
pub(crate) struct AuthPools {
    connections: Rc<Connections>,
    pools: HashMap<(HeaderValue, Option<*const FileValue<Authorities>>), Rc<AuthPool>>,
}

impl AuthPools {
    pub(crate) fn new(connections: &Rc<Connections>) -> Self {
        Self {
            connections: connections.clone(),
            pools: HashMap::new(),
        }
    }

    /// Returns the connection pool for the auth service at `url`, creating the pool if needed.
    /// `authorities` holds the trusted CAs, and is `None` for plain HTTP.
    pub(crate) fn get(
        &mut self,
        url: &Url,
        authorities: Option<Arc<FileValue<Authorities>>>,
    ) -> Option<Rc<AuthPool>> {
        let host = url.host_str()?;
        let port = url.port_or_known_default()?;
        let authority = HeaderValue::from_str(url.authority()).ok()?;
        let known = self
            .pools
            .entry((authority.clone(), authorities.as_ref().map(Arc::as_ptr)));
        let pool = known.or_insert_with(|| {
            let pool = Rc::new(AuthPool {
                host: host.trim_matches(['[', ']']).to_owned(),
                port,
                authority,
                authorities,
                tls: RefCell::default(),
                lookup: RefCell::default(),
                idle: RefCell::default(),
                open: Rc::default(),
                connections: self.connections.clone(),
            });
            self.connections.add_auth(&pool);
            pool
        });
        Some(pool.clone())
    }
}

#[derive(Debug)]
pub(crate) struct AuthPool {
    host: String,
    port: u16,
    authority: HeaderValue,
    authorities: Option<Arc<FileValue<Authorities>>>,
    /// The trusted CAs and the TLS client configuration built from them. The configuration is built
    /// on first use and rebuilt when the CAs change.
    tls: RefCell<Option<(Arc<Authorities>, Arc<ClientConfig>)>>,
    /// The most recent DNS lookup of the auth service's host name. New connections share a lookup
    /// that is still running, because each lookup needs a file descriptor and cannot be cancelled.
    lookup: RefCell<Option<Lookup>>,
    /// The idle connections with their expiry times, oldest first.
    idle: RefCell<VecDeque<(Sender, Instant)>>,
    open: Rc<Cell<u32>>,
    connections: Rc<Connections>,
}

impl AuthPool {
    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    /// Sends a GET request to the auth service and reads the response. Dropping the future closes
    /// the connection.
    pub(crate) async fn ask(&self, target: &Uri, mut fields: HeaderMap) -> Result<Reply, AskError> {
        fields.insert(header::HOST, self.authority.clone());
        fields.entry(header::USER_AGENT).or_insert(USER_AGENT);
        fields
            .entry(header::ACCEPT)
            .or_insert(HeaderValue::from_static("*/*"));
        let mut request = Request::new(Empty::new());
        *request.uri_mut() = target.clone();
        *request.headers_mut() = fields;
        let tls = self.tls()?;
        // Try an idle connection first. If sending on it fails, fall back to a new connection,
        // because the auth service may have just closed the idle one.
        if let Some(mut sender) = self.take_idle()
            && sender.ready().await.is_ok()
            && let Ok(response) = sender.send_request(request.clone()).await
        {
            return self.read(response, sender).await;
        }
        let mut sender = Box::pin(self.connect(tls)).await?;
        let response = sender.send_request(request).await.map_err(failed)?;
        self.read(response, sender).await
    }

    async fn read(&self, response: Response<Incoming>, sender: Sender) -> Result<Reply, AskError> {
        let (parts, mut rest) = response.into_parts();
        let mut body = BytesMut::new();
        while body.len() <= MAX_BODY_BYTES
            && let Some(frame) = rest.frame().await
        {
            body.extend_from_slice(&frame.map_err(failed)?.into_data().unwrap_or_default());
        }
        let is_whole = body.len() <= MAX_BODY_BYTES;
        if is_whole {
            let until = Instant::now() + self.connections.limits().idle_timeout;
            self.idle.borrow_mut().push_back((sender, until));
        }
        Ok(Reply {
            status: parts.status,
            headers: parts.headers,
            body: is_whole.then(|| body.freeze()),
        })
    }

    fn take_idle(&self) -> Option<Sender> {
        let mut idle = self.idle.borrow_mut();
        let newest_first = std::iter::from_fn(|| idle.pop_back());
        newest_first
            .map(|(sender, _)| sender)
            .find(|sender| !sender.is_closed())
    }

    /// Closes one idle connection to the auth service, to make room for another connection. Returns
    /// `false` if no connection was idle.
    pub(crate) fn close_idle(&self) -> bool {
        self.take_idle().is_some()
    }

    /// Closes connections that have exceeded the idle timeout.
    pub(crate) fn sweep(&self, now: Instant) {
        self.idle.borrow_mut().retain(|(_, until)| now < *until);
    }

    fn tls(&self) -> Result<Option<Arc<ClientConfig>>, AskError> {
        let Some(file) = &self.authorities else {
            return Ok(None);
        };
        let trusted = file.get().ok_or_else(|| {
            AskError::Failed("cannot read the ca_file of the auth service".to_owned())
        })?;
        let mut tls = self.tls.borrow_mut();
        if tls
            .as_ref()
            .is_none_or(|(used, _)| !Arc::ptr_eq(used, &trusted))
        {
            self.idle.borrow_mut().clear();
            let settings = trusted.client_config().map_err(AskError::Failed)?;
            *tls = Some((trusted, Arc::new(settings)));
        }
        Ok(tls.as_ref().map(|(_, settings)| settings.clone()))
    }

    async fn connect(&self, tls: Option<Arc<ClientConfig>>) -> Result<Sender, AskError> {
        let counted = self
            .connections
            .count_auth(&self.open)
            .await
            .ok_or(AskError::Limit)?;
        let addresses = alternate_families(self.addresses().await?, SocketAddr::is_ipv6);
        let raced = race(
            addresses.into_iter().map(TcpStream::connect).collect(),
            ATTEMPT_DELAY,
        )
        .await;
        let socket = raced.map_err(|last| {
            last.map_or_else(
                || AskError::Failed("the auth service's host name has no address".to_owned()),
                failed,
            )
        })?;
        socket.set_nodelay(true).map_err(failed)?;
        let stream = match tls {
            None => Stream::Plain(socket.into()),
            Some(tls) => {
                let name = ServerName::try_from(self.host.clone()).map_err(failed)?;
                let stream = TlsConnector::from(tls).connect(name, socket).await;
                Stream::Tls(Box::new(stream.map_err(failed)?.into()))
            }
        };
        let (sender, task) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(failed)?;
        run(task, counted);
        Ok(sender)
    }

    fn addresses(&self) -> Lookup {
        let mut lookup = self.lookup.borrow_mut();
        lookup.take_if(|last| last.peek().is_some());
        let host = self.host.clone();
        let port = self.port;
        let next = async move { network::resolve(&host, port).await.map_err(failed) };
        lookup
            .get_or_insert_with(|| next.boxed_local().shared())
            .clone()
    }
}

/// Converts an error into an `AskError` whose message includes the whole chain of causes.
fn failed(error: impl Error) -> AskError {
    let all = successors(Some(&error as &dyn Error), |error| (*error).source());
    AskError::Failed(Vec::from_iter(all.map(ToString::to_string)).join(": "))
}
