// Package health derives what users are told from what the nodes report: a guest's health, protection and allowed actions,
// the site's incidents, and past failovers. The agent serves the results as fields, which the command line, the web console
// and mail only show.
//
// Every function is pure, and no decision about a guest depends on one. None reads the text of a message.
package health
