//! The API server: serves Kubernetes objects from the store.
//!
//! A request passes through [`http`] (TLS, HTTP), [`filters`] (authentication, authorization, limits), [`handlers`] (one per
//! verb) and [`registry`] (defaults, admission, validation). [`resources`] has the rules of each kind, and [`server`]
//! starts everything.

pub mod admission;
mod aggregation;
pub mod audit;
pub mod auth;
pub mod bootstrap;
pub mod config;
mod cpu_budget;
mod cpu_use;
pub mod custom;
pub mod discovery;
pub mod fairness;
pub mod filters;
mod follow;
pub mod handlers;
pub mod health;
pub mod http;
pub mod metrics;
pub mod openapi;
pub mod outbound;
pub mod registry;
pub mod resources;
pub mod runtime_config;
pub mod server;
pub mod snapshot;
pub mod tunnels;
pub mod version;
