//! Tests the agent as the only proxy in front of an application: routes, filters, access rules and
//! splits.

mod accents;
mod access;
mod fields;
mod gateway;
mod isolation;
mod logins;
mod pings;
mod rollouts;
mod routes;
mod sharing;
mod splits;
mod together;
