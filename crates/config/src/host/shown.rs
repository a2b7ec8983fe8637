//! Formats a host's settings for display.

use super::{ClientAuth, HostConfig, HostLimits, Listener, ListenerTls, UpstreamLimits};
use crate::{
    diff::{Shown, branch, leaf, list_settings},
    units::{show_bytes, show_duration, show_share},
};

impl HostConfig {
    /// Returns every setting that has a value, including defaults, as pairs such as
    /// (`limits.max_connections`, `10000`). Features that are off, such as an unset `access_log`,
    /// are omitted.
    pub fn settings(&self) -> Vec<(String, String)> {
        let listeners = self.listeners.iter().map(listener);
        let trusted = self.trusted_proxies.iter();
        let trusted: Vec<_> = trusted
            .map(|range| format!("{}/{}", range.address, range.prefix))
            .collect();
        let cache = branch([("max_bytes", leaf(show_bytes(self.cache_bytes.0)))]);
        let log = self.access_log.as_ref().map(|log| {
            let file = log.file.as_ref();
            let file = file.map_or("-".to_owned(), |file| file.display().to_string());
            branch([
                ("file", leaf(file)),
                ("sample", leaf(show_share(log.sample))),
            ])
        });
        let tracing = self.tracing.as_ref().map(|tracing| {
            branch([
                ("otlp_endpoint", leaf(&tracing.otlp_endpoint)),
                ("sample", leaf(show_share(tracing.sample))),
                ("service_name", leaf(&tracing.service_name)),
            ])
        });
        let always = [
            ("listeners", branch(listeners)),
            ("limits", limits(&self.limits)),
            ("upstream", upstream(&self.upstream)),
            ("trusted_proxies", leaf(format!("[{}]", trusted.join(", ")))),
            ("cache", cache),
        ];
        let log = log.map(|log| ("access_log", log));
        let tracing = tracing.map(|tracing| ("tracing", tracing));
        let all = always.into_iter().chain(log).chain(tracing);
        [list_settings(&branch(all)), self.surroundings()].concat()
    }
}

fn listener(listener: &Listener) -> (String, Shown) {
    let tls = listener.tls.as_ref().map(|tls| ("tls", listener_tls(tls)));
    let proto = listener.forwarded_proto;
    let proto = proto.map(|proto| ("forwarded_proto", leaf(proto)));
    let always = [("proxy_protocol", leaf(listener.proxy_protocol))];
    let parts = always.into_iter().chain(tls).chain(proto);
    (format!("[{}]", listener.address), branch(parts))
}

fn listener_tls(tls: &ListenerTls) -> Shown {
    let certificates = tls.certificates.iter();
    let certificates: Vec<_> = certificates
        .map(|pair| pair.cert_file.display().to_string())
        .collect();
    let client_auth = match tls.client_auth {
        ClientAuth::None => "none",
        ClientAuth::Optional => "optional",
        ClientAuth::Required => "required",
    };
    let authorities = tls.client_ca_file.as_ref();
    let authorities = authorities.map(|file| ("client_ca_file", leaf(file.display())));
    let always = [
        (
            "certificates",
            leaf(format!("[{}]", certificates.join(", "))),
        ),
        ("client_auth", leaf(client_auth)),
    ];
    branch(always.into_iter().chain(authorities))
}

fn limits(limits: &HostLimits) -> Shown {
    // Destructure every field, so that adding a limit without showing it here is a compile error.
    let HostLimits {
        max_connections,
        max_connections_per_address,
        header_read_timeout,
        body_idle_timeout,
        // `body_idle_ends_streams` is left out of the listing, because it is not a setting. It only
        // records whether the host file sets `body_idle_timeout`.
        body_idle_ends_streams: _,
        stream_idle_timeout,
        keep_alive_timeout,
        drain_delay,
        drain_timeout,
        max_target_bytes,
        max_field_bytes,
        max_header_bytes,
        max_headers,
        max_streams,
    } = limits;
    let duration = |duration| leaf(show_duration(duration));
    let bytes = |bytes: u32| leaf(show_bytes(bytes.into()));
    branch([
        ("max_connections", leaf(max_connections)),
        (
            "max_connections_per_address",
            leaf(max_connections_per_address),
        ),
        ("header_read_timeout", duration(*header_read_timeout)),
        ("body_idle_timeout", duration(*body_idle_timeout)),
        ("stream_idle_timeout", duration(*stream_idle_timeout)),
        ("keep_alive_timeout", duration(*keep_alive_timeout)),
        ("drain_delay", duration(*drain_delay)),
        ("drain_timeout", duration(*drain_timeout)),
        ("max_target_bytes", bytes(*max_target_bytes)),
        ("max_field_bytes", bytes(*max_field_bytes)),
        ("max_header_bytes", bytes(*max_header_bytes)),
        ("max_headers", leaf(max_headers)),
        ("max_streams", leaf(max_streams)),
    ])
}

fn upstream(limits: &UpstreamLimits) -> Shown {
    let UpstreamLimits {
        max_connections,
        max_field_bytes,
        max_header_bytes,
        max_headers,
        max_streams,
        idle_timeout,
    } = limits;
    let bytes = |bytes: u32| leaf(show_bytes(bytes.into()));
    branch([
        ("max_connections", leaf(max_connections)),
        ("max_field_bytes", bytes(*max_field_bytes)),
        ("max_header_bytes", bytes(*max_header_bytes)),
        ("max_headers", leaf(max_headers)),
        ("max_streams", leaf(max_streams)),
        ("idle_timeout", leaf(show_duration(*idle_timeout))),
    ])
}
