"""Secure aggregation (Bonawitz et al. 2017; Bell et al. 2020) with pairwise masks.

``client`` and ``server`` are pure state machines: they use no socket or clock, and only files that the caller supplies.
The protocols are specified in docs/design/secagg/.

Notation: of n sites, c may collude with the server. t is the Shamir threshold and sid the session id. U1, U2 and U3 are
the sites that sent keys, shares and masked updates; U3 are the survivors. A dealer distributes secret shares and a
holder receives one. An update with d coordinates is clipped to norm C and quantised with s steps per unit.
"""
