//! Clients of a replica's gRPC services.

use std::{net::SocketAddr, time::Duration};

use rampmeter_api::v1::{
    self, Agent, Backend, BreakerState, Event, agent_service_client::AgentServiceClient,
    fleet_service_client::FleetServiceClient, operator_service_client::OperatorServiceClient,
};
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

/// The timeout of each call. A healthy replica always responds sooner.
const PATIENCE: Duration = Duration::from_secs(10);

/// The gRPC clients for one replica, which share a connection.
#[derive(Debug, Clone)]
pub struct Api {
    /// The client for read-only queries.
    pub fleet: FleetServiceClient<Channel>,
    /// The client for operator actions.
    pub operator: OperatorServiceClient<Channel>,
    /// The client for the service that agents call.
    pub agents: AgentServiceClient<Channel>,
}

impl Api {
    /// Connects to the replica at `address`.
    ///
    /// # Errors
    /// Fails if the connection is refused.
    pub async fn connect(address: SocketAddr) -> anyhow::Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.timeout(PATIENCE);
        let channel = endpoint.connect().await?;
        Ok(Self {
            fleet: FleetServiceClient::new(channel.clone()),
            operator: OperatorServiceClient::new(channel.clone()),
            agents: AgentServiceClient::new(channel),
        })
    }

    /// Returns the backend named `name`.
    ///
    /// # Errors
    /// Returns the replica's error status.
    pub async fn backend(&self, name: &str) -> Result<Backend, Status> {
        let request = v1::GetBackendRequest {
            name: name.to_owned(),
        };
        let response = self.fleet.clone().get_backend(request).await?.into_inner();
        response
            .backend
            .ok_or_else(|| Status::internal("no backend in the answer"))
    }

    /// Returns the explanation of why a backend is in its current state.
    ///
    /// # Errors
    /// Returns the replica's error status.
    pub async fn explain(&self, name: &str) -> Result<v1::ExplainBackendResponse, Status> {
        let request = v1::ExplainBackendRequest {
            name: name.to_owned(),
        };
        Ok(self
            .fleet
            .clone()
            .explain_backend(request)
            .await?
            .into_inner())
    }

    /// Returns all agents.
    ///
    /// # Errors
    /// Returns the replica's error status.
    pub async fn agents(&self) -> Result<Vec<Agent>, Status> {
        let request = v1::ListAgentsRequest {
            page_size: 1000,
            ..Default::default()
        };
        Ok(self
            .fleet
            .clone()
            .list_agents(request)
            .await?
            .into_inner()
            .agents)
    }

    /// Returns a backend's events, oldest first.
    ///
    /// # Errors
    /// Returns the replica's error status.
    pub async fn events(&self, backend: &str) -> Result<Vec<Event>, Status> {
        let request = v1::ListEventsRequest {
            backend: backend.to_owned(),
            page_size: 1000,
            ..Default::default()
        };
        let mut events = self
            .fleet
            .clone()
            .list_events(request)
            .await?
            .into_inner()
            .events;
        events.reverse();
        Ok(events)
    }

    /// Returns a service, including where its traffic is routed.
    ///
    /// # Errors
    /// Returns the replica's error status.
    pub async fn service(&self, name: &str) -> Result<v1::GetServiceResponse, Status> {
        let request = v1::GetServiceRequest {
            name: name.to_owned(),
        };
        Ok(self.fleet.clone().get_service(request).await?.into_inner())
    }

    /// Returns the events of a service as a whole, oldest first.
    ///
    /// # Errors
    /// Returns the replica's error status.
    pub async fn service_events(&self, service: &str) -> Result<Vec<Event>, Status> {
        let request = v1::ListEventsRequest {
            service: service.to_owned(),
            page_size: 1000,
            ..Default::default()
        };
        let page = self.fleet.clone().list_events(request).await?;
        let mut events = page.into_inner().events;
        events.reverse();
        Ok(events)
    }

    /// Returns the state of a backend's breaker.
    ///
    /// # Errors
    /// Returns the replica's error status.
    pub async fn breaker(&self, name: &str) -> Result<BreakerState, Status> {
        Ok(self.backend(name).await?.state())
    }
}
