//! Implements `rampctl validate`, which checks configuration files without a control plane.

use std::{collections::BTreeSet, path::PathBuf};

use fleet_config::{
    ConfigErrors, FailoverMode, HostConfig,
    files::{File, Files},
    model::{Fleet, Service},
};
use fleet_rules::{
    ids::ServiceName,
    text::{escape, escape_json},
};
use identity::{
    expiry::Expiry,
    jwt::{KeySource, Keys},
};
use serde_json::{Value, json};

use super::{Io, config::read_files};
use crate::{cli::Output, failure::Failure};

/// The prefix of warnings that the configuration refers to a file that cannot be read on this
/// machine. `--strict` ignores these warnings, because a CI job does not have the agents' secret
/// files.
const HERE: &str = "on this machine";

/// The maximum number of services that a note names.
const NAMES_SHOWN: usize = 5;

/// What the check of a valid file has found.
struct Valid {
    /// The kind of file: fleet, team or host.
    kind: &'static str,
    warnings: Vec<String>,
    /// A consequence of the settings that the author should know. It never fails the check.
    note: Option<String>,
}

type Checked = Result<Valid, ConfigErrors>;

/// Validates each file or directory in `paths` independently, and prints the results.
pub(super) fn run(
    output: Output,
    io: &mut Io<'_>,
    paths: &[PathBuf],
    strict: bool,
) -> Result<(), Failure> {
    let mut wrong = Vec::new();
    let mut warned = 0;
    let mut results = Vec::new();
    for path in paths {
        let name = path.to_string_lossy();
        let checked = check(&read_files(path)?);
        results.push(as_json(&name, &checked));
        match checked {
            Err(errors) => wrong.push(errors.to_string()),
            Ok(Valid {
                kind,
                warnings,
                note,
            }) => {
                warned += warnings
                    .iter()
                    .filter(|warning| !warning.starts_with(HERE))
                    .count();
                if output == Output::Table {
                    io.print(&format!(
                        "{}: a valid {kind} {}\n",
                        escape(&name),
                        if path.is_dir() { "directory" } else { "file" }
                    ))?;
                    warnings.iter().try_for_each(|warning| io.warn(warning))?;
                    if let Some(note) = note {
                        io.print(&format!("note: {note}\n"))?;
                    }
                }
            }
        }
    }
    if output == Output::Json {
        io.print(&escape_json(&format!(
            "{:#}\n",
            json!({"valid": wrong.is_empty(), "files": results})
        )))?;
    }
    if wrong.is_empty() {
        check_warnings(strict, warned)
    } else {
        Err(Failure::Refused(format!(
            "the file is invalid\n{}",
            wrong.join("\n")
        )))
    }
}

pub(super) fn check_warnings(strict: bool, warnings: usize) -> Result<(), Failure> {
    if strict && warnings > 0 {
        Err(Failure::NotPassed(format!(
            "--strict: {}",
            crate::words::count(warnings as u32, "warning")
        )))
    } else {
        Ok(())
    }
}

fn as_json(name: &str, checked: &Checked) -> Value {
    let errors = checked
        .as_ref()
        .err()
        .into_iter()
        .flat_map(ConfigErrors::with_files);
    let errors = Vec::from_iter(errors.map(|(file, error)| json!({"file": file, "line": error.line, "key": error.key, "message": error.message})));
    let valid = checked.as_ref().ok();
    json!({
        "name": name,
        "kind": valid.map(|valid| valid.kind),
        "errors": errors,
        "warnings": valid.map_or(&[][..], |valid| &valid.warnings),
        "notes": Vec::from_iter(valid.and_then(|valid| valid.note.as_ref())),
    })
}

fn check(files: &[File]) -> Checked {
    let parsed = Files::parse(files)?;
    let kind = if parsed.teams().is_some() {
        "team"
    } else {
        "fleet"
    };
    let (of_fleet, file) = match (parsed.check(), files) {
        (Ok(fleet), _) => {
            return fleet.check_hazards(None).map(|()| Valid {
                kind,
                note: waiting_writes(&fleet),
                warnings: [unreadable_files(&fleet), fleet.warnings].concat(),
            });
        }
        (Err(_), [file]) if file.text.trim().is_empty() => {
            return Err(ConfigErrors::of(&file.name, "the file is empty".to_owned()));
        }
        (Err(errors), [file]) => (errors, file),
        (Err(errors), _) => return Err(errors),
    };
    match HostConfig::parse(&file.text, &file.name) {
        Ok(config) => Ok(Valid {
            kind: "host",
            warnings: [invalid_certificates(&config), config.warnings].concat(),
            note: None,
        }),
        // The file is neither a valid fleet file nor a valid host file, so guess which kind was
        // intended. If the file has a key that only fleet files have, report the errors from
        // parsing it as a fleet file. If not, report the errors from parsing it as a host file.
        Err(of_host) => {
            if of_host.errors().iter().any(|e| is_of_fleet(&e.key)) {
                Err(of_fleet)
            } else {
                Err(of_host)
            }
        }
    }
}

/// Returns a note that names the services whose writes only an operator can move to a standby.
fn waiting_writes(fleet: &Fleet) -> Option<String> {
    let waits = |(name, service): &(&ServiceName, &Service)| {
        let is_manual = service
            .failover
            .is_some_and(|all| all.mode == FailoverMode::Manual);
        // A team's file has no POPs.
        let mut pops = fleet.pops.keys();
        let has_standby = fleet.pops.is_empty()
            || pops.any(|pop| fleet.region_order(pop.as_str(), name.as_str()).count() > 1);
        service.has_write_region() && has_standby && (service.role_check.is_none() || is_manual)
    };
    let services = fleet.services.iter().filter(waits);
    let names = Vec::from_iter(services.map(|(name, _)| name.as_str()));
    let (service, whose) = match names[..] {
        [] => return None,
        [name] => (name, name.to_owned()),
        _ if names.len() <= NAMES_SHOWN => ("SERVICE", names.join(", ")),
        _ => {
            let (shown, others) = names.split_at(NAMES_SHOWN);
            (
                "SERVICE",
                format!("{} and {} more", shown.join(", "), others.len()),
            )
        }
    };
    Some(format!(
        "if their write region dies, the writes of {whose} get 503 until it recovers or an \
         operator runs `rampctl primary {service} REGION --reason TEXT`. To move them \
         automatically, set failover.role_check (in mode automatic), or \
         failover.interchangeable: true if every region accepts writes to the same data."
    ))
}

/// Returns a warning for each file that the configuration refers to but that cannot be read on this
/// machine.
fn unreadable_files(fleet: &Fleet) -> Vec<String> {
    let values = fleet.value_files().into_iter();
    let values = values.filter_map(|path| fleet_config::read_value(path).err());
    let checks = fleet.filters().flat_map(|filters| &filters.access);
    let keys =
        BTreeSet::from_iter(checks.filter_map(|access| access.jwt.as_ref()?.jwks_file.clone()));
    let keys = keys
        .into_iter()
        .filter_map(|path| Keys::new(KeySource::File(path)).problem());
    let warning = |why| {
        format!(
            "{HERE}, {why}; an agent that lacks this file responds with 503 to requests that \
             need it"
        )
    };
    values.chain(keys).map(warning).collect()
}

/// Returns a warning for each listener certificate that is expired or not yet valid. Certificate
/// files that are not on this machine are skipped.
fn invalid_certificates(config: &HostConfig) -> Vec<String> {
    let listeners = config.listeners.iter().flat_map(|listener| &listener.tls);
    let files = listeners
        .flat_map(|tls| &tls.certificates)
        .map(|pair| &pair.cert_file);
    files
        .filter_map(|file| {
            Expiry::of_chain(
                file,
                &bounded_files::read(file, bounded_files::MAX_PEM_BYTES).ok()?,
            )?
            .check()
            .err()
        })
        .collect()
}

fn is_of_fleet(key: &str) -> bool {
    ["pops", "defaults", "services", "owner", "owners", "rollout"].contains(&key)
}
