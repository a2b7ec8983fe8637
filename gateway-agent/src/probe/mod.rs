//! Active health checks. The control plane assigns a few endpoints to this agent and sends the
//! merged findings of the fleet. Without a control plane, the agent probes every endpoint
//! itself. All of it runs on the control thread; requests only read which endpoints to skip.

mod addresses;
pub mod ask;
pub mod prober;
