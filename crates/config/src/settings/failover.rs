//! A service's `failover` section.

use fleet_rules::{
    moves::Interchangeable,
    steering::{FailoverMode, SteeringSettings},
};

use super::health_check::role_check;
use crate::{
    diff::leaf,
    keys::kind::{Kind, custom, one_of, plain, positive_number, share},
    model::Service,
    values::{self, BooleanOrWord, boolean_or_word, positive_share},
};

const MODES: [(&str, FailoverMode); 2] = [
    ("automatic", FailoverMode::Automatic),
    ("manual", FailoverMode::Manual),
];

section! {
    /// The settings for moving traffic between regions.
    #[derive(Debug, Clone, Copy, PartialEq)]
    pub struct Failover(s, k) {
        mode: FailoverMode = SteeringSettings::default().mode => one_of(&MODES), Confined,
            "With `automatic`, failover plans take effect without approval. With `manual`, a plan waits until an \
             operator runs `rampctl plan approve`. Default: `automatic`.";
        target_utilization: f64 = SteeringSettings::default().target_utilization => share(positive_share), Confined,
            "The share of a region's capacity up to which failover traffic may fill it. Default: 80%.";
        failback_percent_per_second: f64 = 100.0 * SteeringSettings::default().failback_per_second =>
            positive_number(100.0), Confined,
            "The percentage of the service's traffic that moves back to a recovered region each second. Default: \
             10.";
    }
}

impl From<Failover> for SteeringSettings {
    fn from(failover: Failover) -> Self {
        Self {
            mode: failover.mode,
            target_utilization: failover.target_utilization,
            failback_per_second: failover.failback_percent_per_second / 100.0,
        }
    }
}

table! {
    /// The whole section. The keys about the write region have their effect without it too, so they belong to the service.
    pub(crate) fn keys(s: Service, k) {
        interchangeable => interchangeable(), Confined,
            "Which requests may leave the write region. With `true`, all requests go wherever they are served best, \
             so every region must share the same data. With `for_repeatable`, only reads and `repeatable` routes do. \
             With `false`, no request leaves. If unset, reads use a standby only while the write region is down, and \
             writes never do.";
        primary => plain(values::region, "@name").optional().or_none(), Confined,
            "The write region of all POPs, until an operator or the role check moves it. Changing this key moves the \
             writes, unless the service has a role check. If unset or `none`, each POP writes to its first region.";
        role_check => role_check().optional().or_none(), Confined,
            "Asks each region whether it accepts writes, so that the write region follows the database. A region \
             claims the role if any of its endpoints passes. Write `none` to switch off an inherited check.";
    }
    before {
        Failover::keys(s.failover.get_or_insert_default(), k);
    }
}

fn interchangeable<'k>() -> Kind<'k, Interchangeable> {
    let parse = |at: &crate::read::At<'_>| {
        Some(match boolean_or_word(at, "for_repeatable")? {
            BooleanOrWord::Boolean(true) => Interchangeable::Always,
            BooleanOrWord::Boolean(false) => Interchangeable::Never,
            BooleanOrWord::Word => Interchangeable::ForRepeatable,
        })
    };
    custom(parse, r#""enum": [true, false, "for_repeatable"]"#).shown(|setting| {
        Some(leaf(match setting {
            Interchangeable::Always => "true",
            Interchangeable::Never => "false",
            Interchangeable::ForRepeatable => "for_repeatable",
            _ => "not set",
        }))
    })
}
