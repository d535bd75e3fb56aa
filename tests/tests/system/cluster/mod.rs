//! Forests of several agents, driven without morpheus.

mod take_over;
