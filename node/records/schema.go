package records

import "vmctl/store"

// Schema is the one list of the migrations that convert what earlier releases have stored in a node's database. Append
// to it, and never change an entry that was released.
//
// A record that nodes share can be converted only once no supported release sends the old form.
var Schema = []store.SchemaMigration{
	{Name: "give the events of takeovers their facts", Run: migrateTakeovers, IsCompatible: true},
	{Name: "name the backups that were removed without an entry in the catalog", Run: migrateRemovals, IsCompatible: true},
}
