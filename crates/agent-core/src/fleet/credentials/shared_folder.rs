//! Keeps an agent from writing its certificate into a control plane's `--pki` directory.

use identity::{AUTHORITY_KEY, Certificate, Folder, Holder};

use super::Joined;

/// Returns whether the directory contains the key of the fleet's CA, which only control planes
/// hold.
pub(super) fn has_ca_key(folder: &Folder) -> bool {
    folder.path(AUTHORITY_KEY).exists()
}

/// Fails if `folder` is a control plane's certificate directory. An agent checks this before it
/// joins with a token and writes its own certificate there.
///
/// If the agent has already joined using such a directory, the check only logs a warning. The agent
/// must start because it has requests to serve, and its certificate is harmless there because
/// control planes ignore it.
pub(super) fn check(folder: &Folder) -> Result<(), String> {
    let own = folder.read_bytes(folder.names()[1]).ok().flatten();
    let own = own.and_then(|pem| Certificate::from_pem(&pem).ok());
    let has_replica = own.is_some_and(|own| matches!(own.holder, Holder::Replica(_)));
    if !has_replica && !has_ca_key(folder) {
        return Ok(());
    }
    let problem = format!(
        "{} is a control plane's --pki directory. Give this agent its own directory, such as \
         --state-dir /var/lib/rampmeter/agent",
        folder.path("").display()
    );
    if has_replica || Joined::read(folder).is_none() {
        return Err(problem);
    }
    tracing::warn!(
        "{problem}, and move cert.pem and joined-with into its subdirectory pki, with a copy of ca.pem"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use identity::{Authority, CERTIFICATE, SigningRequest, Validity};

    use super::*;
    use crate::fleet::credentials::JOINED;

    #[test]
    fn a_control_planes_folder_is_rejected_unless_the_agent_has_joined_there() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open(dir.path()).unwrap();
        assert_eq!(check(&folder), Ok(()));

        let now = SystemTime::now();
        let (authority, key) = Authority::create(now).unwrap();
        folder.write(AUTHORITY_KEY, key).unwrap();
        assert!(check(&folder).unwrap_err().contains("--state-dir"));
        folder.write(JOINED, "token fra1 host:7700").unwrap();
        assert_eq!(check(&folder), Ok(()));

        // A control plane with an external CA has no key of the CA, and its own certificate must not be overwritten.
        folder.remove(AUTHORITY_KEY).unwrap();
        let request = SigningRequest::new().unwrap();
        let holder = Holder::Replica("a".to_owned());
        let certificate = authority.certify(&request.pem, &holder, &[], Validity::of_machine(now));
        folder.write(CERTIFICATE, certificate.unwrap()).unwrap();
        assert!(check(&folder).is_err());
    }
}
