// Package upgrade decides the steps of a rolling upgrade, without any I/O.
//
// Users write a site's Plan, and each host writes only its own Progress. No host coordinates, because each one is
// restarted in its turn.
//
// At most one host has the turn. A host first stores its claim, and then asks every other member. It goes on only if all
// answer, and none has a claim or the turn under any plan. Of two claimants, at least one therefore sees the other.
package upgrade
