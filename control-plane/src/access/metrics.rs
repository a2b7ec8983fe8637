//! Metrics of certificates, identity providers and refusals.

use super::{Access, Oidc};
use crate::api::metrics::Page;

impl Access {
    /// Their part of `/metrics`.
    pub(crate) fn metrics(&self) -> String {
        let mut page = Page::default();
        let mut files = Vec::from_iter(self.providers.iter().filter_map(Oidc::expiry));
        files.extend(self.store_files.iter().flat_map(|files| files.expiries()));
        if let Some(pki) = &self.pki {
            let [issued, expires] = pki.current().certificate.unix_seconds();
            let text = "When this replica's certificate became valid, in Unix time.";
            page.gauge("certificate_issued_seconds", text, issued);
            let text = "When this replica's certificate expires, in Unix time.";
            page.gauge("certificate_expires_seconds", text, expires);
            files.extend(pki.expiries());
        }
        let name = "rampmeter_control_oidc_provider_up";
        page.head(
            name,
            "gauge",
            "The last read of an identity provider's keys succeeded.",
        );
        for provider in &self.providers {
            let (issuer, up) = (provider.issuer(), u8::from(provider.is_up()));
            page.line(format_args!("{name}{{issuer={issuer:?}}} {up}"));
        }
        let text = "Calls refused for want of a certificate, a token or a role.";
        page.counter("calls_refused_total", text, &self.refusals.total);
        page.finish() + &identity::expiry::metrics("rampmeter_control", files)
    }
}
