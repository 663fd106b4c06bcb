// Package upgrades stores a site's upgrade plan, and carries out this host's part as package upgrade decides.
//
// The plan and each host's progress are shared settings, so they outlast any one host. A host never takes a turn on the
// strength of such a copy, but asks the others. It changes the site only through the API, as an administrator would.
package upgrades
