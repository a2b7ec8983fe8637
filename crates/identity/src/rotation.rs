//! Rotates the CA in a control plane's certificate directory. Rotation takes three steps (prepare,
//! switch, finish), so that no peer ever sees a certificate that it does not trust yet.

use std::time::SystemTime;

use crate::{
    authority::Authority,
    folder::{AUTHORITY, AUTHORITY_KEY, Folder, VOUCHER},
    trust::Roots,
};

/// The name of the file that holds the new CA's private key during a CA rotation, until the new CA
/// starts signing.
const NEXT_KEY: &str = "next.key";

/// The name of the file that holds the new CA's certificate during a CA rotation, until the new CA
/// starts signing.
const NEXT: &str = "next.pem";

type Failed = Box<dyn std::error::Error + Send + Sync>;

fn read(folder: &Folder, name: &str) -> Result<String, Failed> {
    let text = folder.read(name)?;
    Ok(text.ok_or_else(|| format!("{} is missing", folder.path(name).display()))?)
}

/// Starts a CA rotation: creates the next CA and adds it to the trusted CAs, without letting it
/// sign yet. An interrupted call can be repeated.
///
/// # Errors
/// Fails if a next CA is already trusted, or the files cannot be read or written.
pub fn prepare(folder: &Folder) -> Result<Roots, Failed> {
    let _lock = folder.lock()?;
    let trusted = read(folder, AUTHORITY)?;
    let next = match (folder.read(NEXT)?, folder.read(NEXT_KEY)?) {
        (Some(next), Some(_)) if trusted.contains(next.trim_end()) => {
            return Err(
                "the next CA is already prepared and trusted: switch to it with `rampctl \
                 authority switch`"
                    .into(),
            );
        }
        (Some(next), Some(_)) => next,
        _ => {
            let (next, key) = Authority::create(SystemTime::now())?;
            folder.write(NEXT_KEY, key)?;
            folder.write(NEXT, next.pem())?;
            next.pem().to_owned()
        }
    };
    let both = format!("{}\n{next}", trusted.trim_end());
    folder.write(AUTHORITY, &both)?;
    Ok(Roots::from_pem(&both)?)
}

/// Continues a CA rotation by making the prepared CA the one that signs. The previous CA
/// cross-signs the new CA, so that peers that were offline and trust only the previous CA can still
/// connect.
///
/// # Errors
/// Fails if no next CA has been prepared, or the files cannot be read or written.
pub fn switch(folder: &Folder) -> Result<Roots, Failed> {
    let _lock = folder.lock()?;
    let next = read(folder, NEXT)?;
    let next_key = read(folder, NEXT_KEY)?;
    let trusted = read(folder, AUTHORITY)?;
    let key = read(folder, AUTHORITY_KEY)?;
    if !trusted.contains(next.trim_end()) {
        return Err(
            "the next CA is not trusted yet: prepare it first with `rampctl authority prepare`"
                .into(),
        );
    }
    let before = trusted.replace(next.trim_end(), "");
    let both = format!("{}\n{}", next.trim_end(), before.trim_start());
    if key != next_key {
        let old = Authority::open(&both, &key)?;
        let new = Authority::open(&both, &next_key)?;
        let voucher = old.vouch_for(&new, SystemTime::now())?;
        folder.write(VOUCHER, voucher)?;
    }
    folder.write(AUTHORITY, &both)?;
    folder.write(AUTHORITY_KEY, next_key)?;
    folder.remove(NEXT)?;
    folder.remove(NEXT_KEY)?;
    Ok(Roots::from_pem(&both)?)
}

/// Completes a CA rotation: stops trusting all CAs except the one that currently signs
/// certificates.
///
/// # Errors
/// Fails if a next CA is prepared but does not sign yet, or the files cannot be read or written.
pub fn finish(folder: &Folder) -> Result<Roots, Failed> {
    let _lock = folder.lock()?;
    if folder.read(NEXT)?.is_some() {
        return Err(
            "the next CA does not sign certificates yet: switch to it first with `rampctl \
             authority switch`"
                .into(),
        );
    }
    let signs = Authority::open(&read(folder, AUTHORITY)?, &read(folder, AUTHORITY_KEY)?)?;
    folder.write(AUTHORITY, signs.pem())?;
    if folder.read(VOUCHER)?.is_some() {
        folder.remove(VOUCHER)?;
    }
    Ok(Roots::from_pem(signs.pem())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_authority_is_trusted_before_it_signs_and_the_old_one_after() {
        let dir = tempfile::tempdir().expect("a folder");
        let folder = Folder::open(dir.path()).expect("made");
        let (old, key) = Authority::create(SystemTime::now()).expect("made");
        folder.write(AUTHORITY_KEY, key).expect("written");
        folder.write(AUTHORITY, old.pem()).expect("written");
        let signs = || {
            let pem = read(&folder, AUTHORITY);
            let key = read(&folder, AUTHORITY_KEY);
            let signing = Authority::open(&pem.expect("there"), &key.expect("there"));
            signing
                .expect("they belong together")
                .public()
                .fingerprint()
        };
        let names = |roots: Roots| -> Vec<String> {
            roots
                .fingerprints()
                .split(", ")
                .map(str::to_owned)
                .collect()
        };
        let old = old.public().fingerprint();

        let prepared = names(prepare(&folder).expect("made"));
        assert_eq!(
            (prepared.len(), &prepared[0], signs()),
            (2, &old, old.clone())
        );
        let new = prepared[1].clone();
        assert!(prepare(&folder).is_err() && finish(&folder).is_err());

        let switched = names(switch(&folder).expect("switched"));
        assert_eq!((switched, signs()), (vec![new.clone(), old], new.clone()));
        assert!(switch(&folder).is_err());

        assert!(folder.read(VOUCHER).expect("readable").is_some());

        assert_eq!(
            names(finish(&folder).expect("done")),
            std::slice::from_ref(&new)
        );
        assert_eq!(signs(), new);
    }

    #[test]
    fn an_interrupted_step_can_be_repeated() {
        let dir = tempfile::tempdir().expect("a folder");
        let folder = Folder::open(dir.path()).expect("made");
        let (old, key) = Authority::create(SystemTime::now()).expect("made");
        folder.write(AUTHORITY_KEY, &key).expect("written");
        folder.write(AUTHORITY, old.pem()).expect("written");
        prepare(&folder).expect("made");
        // Simulate `prepare` being interrupted before it wrote the last file.
        folder.write(AUTHORITY, old.pem()).expect("written");
        assert!(switch(&folder).is_err(), "nobody trusts it yet");
        prepare(&folder).expect("resumed");

        let next = [NEXT, NEXT_KEY].map(|name| (name, read(&folder, name).expect("there")));
        let switched = switch(&folder).expect("switched");
        // Simulate `switch` being interrupted before it wrote the key, and before it removed the
        // next CA's files.
        for signs in [key, read(&folder, AUTHORITY_KEY).expect("there")] {
            folder.write(AUTHORITY_KEY, signs).expect("written");
            let signing = Authority::open(
                switched.pem(),
                &read(&folder, AUTHORITY_KEY).expect("there"),
            );
            assert!(signing.is_ok(), "a control plane starts");
            for (name, text) in &next {
                folder.write(name, text).expect("written");
            }
            assert_eq!(
                switch(&folder).expect("again").pem().trim(),
                switched.pem().trim()
            );
        }
    }
}
