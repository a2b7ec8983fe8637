//! Tests Rampmeter with the infrastructure that companies already run: proxies, identity providers,
//! certificate issuers, managed Redis, DNS and Kubernetes.

mod certificates;
pub(crate) mod discovery;
mod durability;
mod files;
mod gateways;
mod issuer;
mod kubernetes;
mod logins;
mod manual_changes;
mod names;
mod proxies;
pub(crate) mod site;
mod stores;
