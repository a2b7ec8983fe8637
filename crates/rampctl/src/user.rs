//! Determines the local user's name, which is recorded in events as the author of a change.

use std::{env, fs};

/// Returns the local user's name from the environment variables. If the environment has no name, as
/// in many containers and CI jobs, returns the account name and the host name, as in
/// `root on build-17`.
pub(crate) fn user_name() -> String {
    let of_shell = ["USER", "LOGNAME", "USERNAME"].into_iter();
    let name = of_shell.filter_map(|key| env::var(key).ok());
    let name = name.map(|name| name.trim().to_owned());
    name.into_iter()
        .find(|name| !name.is_empty())
        .unwrap_or_else(|| {
            let accounts = fs::read_to_string("/etc/passwd").unwrap_or_default();
            let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            account(&accounts, rustix::process::geteuid().as_raw(), host.trim())
        })
}

/// Looks up the user ID in `accounts`, the contents of `/etc/passwd`, and returns text such as
/// `root on build-17`.
fn account(accounts: &str, user: u32, host: &str) -> String {
    let known = accounts.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let number: u32 = fields.nth(1)?.parse().ok()?;
        (number == user).then_some(name)
    });
    let name = known.map_or_else(|| format!("user {user}"), str::to_owned);
    match host {
        "" => name,
        host => format!("{name} on {host}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_user_in_the_environment_the_account_and_the_host_are_named() {
        let accounts = "root:x:0:0:root:/root:/bin/sh\nbroken\nci:x:1001:1001::/home/ci:\n";
        assert_eq!(account(accounts, 1001, "build-17"), "ci on build-17");
        assert_eq!(account(accounts, 7, "build-17"), "user 7 on build-17");
        assert_eq!(account("", 0, ""), "user 0");
    }
}
