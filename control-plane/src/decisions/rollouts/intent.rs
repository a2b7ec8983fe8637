//! Keeps what the author of a change has declared to be intended.
//!
//! An author confirms predictions by name, such as `redirect:catalog`. The predictions are stored
//! with the rollout's fleet file, with their routes and methods, so a confirmation means the same at
//! every replica and covers nothing that was not predicted.

use std::{collections::BTreeSet, sync::Arc};

use fleet_rules::{
    rollout::{Effect, Evidence, Finding, Predicted, StageEvaluator},
    text::escape,
    traffic::Method,
};
use rampmeter_api::v1;

use super::LONGEST;
use crate::grpc_errors::shorten;

/// The maximum number of confirmations for one change, which keeps the rollout's record small.
const MAX_CONFIRMATIONS: usize = 50;

/// A message that would suggest more confirmations than this suggests whole effects instead.
const MAX_SUGGESTED: usize = 4;

/// Returns the name that confirms an effect on one service.
pub(crate) fn name_of(effect: Effect, service: &str) -> String {
    format!("{}:{service}", effect.as_str())
}

/// Splits a name into its effect and its service. The service is empty if the name has none.
fn parts_of(name: &str) -> Option<(Effect, &str)> {
    let (effect, service) = name.split_once(':').unwrap_or((name, ""));
    Some((Effect::of(effect)?, service))
}

/// Returns the bit that stands for a method in a stored prediction.
pub(crate) fn method_bit(method: Method) -> u32 {
    1 << method as u32
}

/// Returns the `rampctl apply` flag that confirms the given predictions, if there are any.
pub(crate) fn flag_for(names: impl Iterator<Item = String>) -> Option<String> {
    let mut names = BTreeSet::from_iter(names);
    if names.len() > MAX_SUGGESTED {
        let effects = names.iter().filter_map(|name| parts_of(name));
        names = effects.map(|(of, _)| of.as_str().to_owned()).collect();
    }
    (!names.is_empty()).then(|| format!("--confirm {}", Vec::from_iter(names).join(",")))
}

/// The effects that the author of a change confirms.
#[derive(Debug, Clone, Default)]
pub(crate) struct Confirmations {
    names: BTreeSet<String>,
    /// Whether the change is meant to reject requests, whatever the cause of the rejections is.
    pub(super) allow_rejections: bool,
}

impl Confirmations {
    /// Parses the confirmations of an API request.
    pub(crate) fn parse(names: &[String], allow_rejections: bool) -> Result<Self, String> {
        if names.len() > MAX_CONFIRMATIONS {
            return Err(format!(
                "at most {MAX_CONFIRMATIONS} effects can be confirmed by name: leave the service \
                 out to confirm an effect for all services"
            ));
        }
        if let Some(wrong) = names.iter().find(|name| parts_of(name).is_none()) {
            return Err(format!(
                "cannot confirm {:?}: use EFFECT:SERVICE or EFFECT, where the effect is one of {}",
                shorten(wrong, 100),
                Effect::ALL.map(Effect::as_str).join(", ")
            ));
        }
        Ok(Self {
            names: names.iter().cloned().collect(),
            allow_rejections,
        })
    }

    /// Returns whether an effect on a service is confirmed.
    pub(crate) fn cover(&self, effect: Effect, service: &str) -> bool {
        // Older clients cannot confirm by name, so `allow_rejections` has to let their changes out.
        let is_allowed = matches!(effect, Effect::Redirect | Effect::Respond | Effect::Deny);
        (self.allow_rejections && is_allowed)
            || self.names.contains(effect.as_str())
            || self.names.contains(&name_of(effect, service))
    }

    /// Returns the names that confirm one of `predictions`, followed by the other names.
    fn partition(&self, predictions: &[v1::PredictedEffect]) -> (Vec<String>, Vec<String>) {
        self.names.iter().cloned().partition(|name| {
            let mut predicted = predictions.iter().map(|one| &one.name);
            predicted.any(|of| of == name || of.split(':').next() == Some(name.as_str()))
        })
    }

    /// Returns the names that confirm one of `predictions`.
    pub(super) fn used(&self, predictions: &[v1::PredictedEffect]) -> Vec<String> {
        self.partition(predictions).0
    }

    /// Returns a warning for each name that confirms none of `predictions`.
    pub(crate) fn warn_of_unused(&self, predictions: &[v1::PredictedEffect]) -> Vec<String> {
        let warnings = self.partition(predictions).1.into_iter().map(|name| {
            let name = shorten(&escape(&name), 100);
            format!("{name} confirms nothing, because the change has no such predicted effect")
        });
        warnings.collect()
    }
}

/// The stored predictions of one rollout, in the form that its evaluation needs.
#[derive(Debug, Default)]
pub(super) struct Intent {
    predicted: Arc<Predicted>,
    /// The names of the predictions that are confirmed.
    confirmed: BTreeSet<String>,
    /// The effect and service of each other prediction, and whether sampled requests are affected.
    unconfirmed: Vec<(Effect, String, bool)>,
}

impl Intent {
    pub(super) fn new(predictions: &[v1::PredictedEffect], allow_rejections: bool) -> Self {
        let mut intent = Self::default();
        let mut predicted = Predicted::default();
        for prediction in predictions {
            let Some((effect, service)) = parts_of(&prediction.name) else {
                continue;
            };
            let is_rejection = !matches!(effect, Effect::Move | Effect::Timeout);
            let is_confirmed = prediction.confirmed || (allow_rejections && is_rejection);
            for route in &prediction.routes {
                let methods = Method::ALL.into_iter();
                for method in methods.filter(|one| route.methods & method_bit(*one) != 0) {
                    predicted.insert(route.route, method, effect, is_confirmed);
                }
            }
            if prediction.confirmed {
                intent.confirmed.insert(prediction.name.clone());
            } else if !is_confirmed {
                let has_traffic = prediction.requests_per_second > 0.0;
                let entry = (effect, service.to_owned(), has_traffic);
                intent.unconfirmed.push(entry);
            }
        }
        intent.predicted = Arc::new(predicted);
        intent
    }

    /// Tells the evaluation which effects are predicted and confirmed.
    pub(super) fn apply_to(&self, evidence: &mut Evidence) {
        evidence.predicted = self.predicted.clone();
        for (effect, service) in self.confirmed.iter().filter_map(|name| parts_of(name)) {
            if let Some(service) = evidence.services.get_mut(service) {
                service.criteria.allows_lock_out |= effect != Effect::Move;
            }
        }
    }

    /// Returns the service and the name of each unconfirmed prediction that a rollout can pass only
    /// because no request has met the effect.
    pub(super) fn untested(&self) -> impl Iterator<Item = (&str, String)> {
        let all = self.unconfirmed.iter();
        all.filter(|(effect, _, has_traffic)| match effect {
            Effect::Redirect | Effect::Respond | Effect::Deny | Effect::Unrouted => true,
            Effect::Move => !has_traffic,
            _ => false,
        })
        .map(|(effect, service, _)| (service.as_str(), name_of(*effect, service)))
    }

    /// Adds to the reason for a rollback how the author can declare that the harm is intended.
    pub(super) fn explain(
        &self,
        why: String,
        evidence: &Evidence,
        evaluator: &StageEvaluator,
    ) -> String {
        let is_harmed = |service: &str| evaluator.finding(service) == Finding::Harmful;
        let suspects = self.unconfirmed.iter();
        let suspects =
            suspects.filter(|(effect, service, _)| *effect != Effect::Move && is_harmed(service));
        let mut names = Vec::from_iter(suspects.map(|(effect, of, _)| name_of(*effect, of)));
        if !names.is_empty() {
            names.extend(self.confirmed.iter().cloned());
        }
        let harmed = evidence.sum(|name, _| is_harmed(name)).staged;
        let are_rejections = harmed.refused + harmed.client_errors
            > harmed.failed + harmed.slow + harmed.retried + harmed.moved;
        let flag = flag_for(names.into_iter())
            .or_else(|| are_rejections.then(|| "--allow-rejections".to_owned()));
        let Some(flag) = flag else { return why };
        let advice = format!(". If that is intended, apply the file again with {flag}");
        // The advice must survive when the reason is shortened for the record.
        shorten(&why, LONGEST.saturating_sub(advice.len() + '…'.len_utf8())) + &advice
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prediction(name: &str, confirmed: bool) -> v1::PredictedEffect {
        let mut route = v1::PredictedRoute::default();
        (route.route, route.methods) = (7, method_bit(Method::Post));
        let mut prediction = v1::PredictedEffect {
            name: name.to_owned(),
            confirmed,
            ..Default::default()
        };
        prediction.routes.push(route);
        prediction
    }

    #[test]
    fn a_confirmation_covers_only_the_predicted_route_method_and_effect() {
        let stored = [prediction("deny:a", true), prediction("redirect:a", false)];
        let mut evidence = Evidence::default();
        let intent = Intent::new(&stored, false);
        intent.apply_to(&mut evidence);
        for (route, method, effect, expected) in [
            (7, Method::Post, Effect::Deny, true),
            (8, Method::Post, Effect::Deny, false),
            (7, Method::Get, Effect::Deny, false),
            (7, Method::Post, Effect::Redirect, false),
        ] {
            let is_confirmed = evidence.predicted.is_confirmed(route, method, effect);
            assert_eq!(is_confirmed, expected, "{route} {method:?} {effect:?}");
        }
        let untested = Vec::from_iter(intent.untested());
        assert_eq!(untested, [("a", "redirect:a".to_owned())]);
        assert_eq!(Intent::new(&stored, true).untested().count(), 0);
    }

    #[test]
    fn an_unknown_effect_is_rejected_and_an_unpredicted_one_is_pointed_out() {
        let parse = |names: &[&str]| {
            let names = Vec::from_iter(names.iter().map(ToString::to_string));
            Confirmations::parse(&names, false)
        };
        assert!(parse(&["yes"]).unwrap_err().contains("redirect, respond"));
        let confirmations = parse(&["deny", "deny:a", "deny:b"]).unwrap();
        let predicted = [prediction("deny:a", true)];
        assert_eq!(confirmations.used(&predicted), ["deny", "deny:a"]);
        let warnings = confirmations.warn_of_unused(&predicted);
        assert!(warnings.len() == 1 && warnings[0].starts_with("deny:b confirms nothing"));
    }

    #[test]
    fn many_services_are_confirmed_by_their_effect_alone() {
        let flag = |count| flag_for((0..count).map(|at| format!("deny:s{at}")));
        assert_eq!(flag(0), None);
        assert_eq!(flag(2).unwrap(), "--confirm deny:s0,deny:s1");
        assert_eq!(flag(1000).unwrap(), "--confirm deny");
    }
}
