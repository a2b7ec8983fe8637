//! Exports metrics about certificates, identity providers and rejected calls.

use metrics_export::{Families, Labels};

use super::{Access, Oidc};

impl Access {
    pub(crate) fn add_metrics(&self, all: &mut Families) {
        let times = self
            .pki
            .as_ref()
            .map(|pki| pki.current().certificate.unix_seconds());
        let help = "When this replica's certificate became valid, in Unix time.";
        all.gauge("rampmeter_control_certificate_issued_seconds", help)
            .set_if_known(times.map(|[issued, _]| issued));
        let help = "When this replica's certificate expires, in Unix time.";
        all.gauge("rampmeter_control_certificate_expires_seconds", help)
            .set_if_known(times.map(|[_, expires]| expires));
        let providers = self.providers.iter();
        let help = "Whether the last attempt to fetch the identity provider's keys succeeded.";
        all.gauge("rampmeter_control_oidc_provider_up", help).by(
            &["issuer"],
            providers.map(|one| (Labels::of([one.issuer()]), one.is_up())),
        );
        let help = "Calls rejected because the client lacked a valid certificate, token or role.";
        all.counter("rampmeter_control_calls_refused_total", help)
            .set(self.refusals.total.get());
        let mut files = Vec::from_iter(self.providers.iter().filter_map(Oidc::expiry));
        files.extend(self.store_files.iter().flat_map(|files| files.expiries()));
        files.extend(self.pki.iter().flat_map(|pki| pki.expiries()));
        all.certificate_files("rampmeter_control", &identity::expiry::by_file(files));
    }
}
