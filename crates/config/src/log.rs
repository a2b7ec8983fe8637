//! Validates the log filter given with `--log`.

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Validates a log filter such as `info` or `warn,gateway_agent=debug`, which has a default level
/// and optional levels for modules. A missing default level becomes `warn`, so that a filter for
/// one module does not hide the errors of others.
///
/// # Errors
///
/// Fails if a level is unknown or a module name contains `-`. Without this check, a misspelled
/// level would be taken for a module name, and nothing would be logged.
pub fn log_filter(text: &str) -> Result<String, String> {
    let is_level = |word: &str| LEVELS.contains(&word.to_ascii_lowercase().as_str());
    let mut for_all = false;
    for part in text.split(',').map(str::trim) {
        match part.rsplit_once('=') {
            None if is_level(part) => for_all = true,
            None => {
                return Err(format!(
                    "{part:?} is not a log level: use {}",
                    LEVELS.join(", ")
                ));
            }
            Some((_, level)) if !is_level(level) => {
                return Err(format!(
                    "{level:?} is not a log level: use {}",
                    LEVELS.join(", ")
                ));
            }
            Some((module, _)) if module.contains('-') => {
                let name = module.replace('-', "_");
                return Err(format!("{module:?} is not a module name: write {name}"));
            }
            Some(_) => {}
        }
    }
    Ok(if for_all {
        text.to_owned()
    } else {
        format!("warn,{text}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_logged_whatever_else_is() {
        assert_eq!(log_filter("INFO"), Ok("INFO".to_owned()));
        let both = "warn,gateway_agent=debug";
        assert_eq!(log_filter(both), Ok(both.to_owned()));
        assert_eq!(log_filter("gateway_agent=debug"), Ok(both.to_owned()));
    }

    #[test]
    fn a_filter_that_would_log_nothing_is_refused() {
        for (text, expected) in [
            ("verbose", "\"verbose\" is not a log level"),
            ("", "\"\" is not a log level"),
            ("warn,gateway_agent=loud", "\"loud\" is not a log level"),
            ("gateway-agent=debug", "write gateway_agent"),
        ] {
            let error = log_filter(text).expect_err(text);
            assert!(error.contains(expected), "{error}");
        }
    }
}
