// Package rollout upgrades many sites in waves. It stores nothing: each site has its own plan, so a repeated rollout
// continues where the sites are.
package rollout
