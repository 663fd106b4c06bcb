// Package cli implements the vmctl command line. It turns arguments into calls to the agent and
// prints the responses as tables or JSON.
//
// Commands reach the agent only through package node/api, never through the database, and must not
// make decisions about guests.
//
// # Conventions
//
//   - Results go to standard output. Messages and progress go to standard error.
//   - The exit code identifies the class of the failure; see exitCodes.
//   - Flags may appear before, between or after the arguments; see reorderArgs.
//   - Each command group has its own file, and a large group has one for each subject.
//   - A new command needs an entry in examples.go, and may need one in help_groups.go and new_name.go.
//   - A command or flag has one name, apart from short flags and commandAliases. What the latest release
//     teaches keeps working.
//   - docs/reference/cli.md is generated from the command tree by `go test -update`.
//
// # S3 settings
//
// The settings for an S3 bucket come from the same sources as in the AWS CLI: flags, the
// environment and the profiles in ~/.aws. The lookup reads only the environment and files. It never
// runs a program or requests credentials from a server, in particular not from an instance metadata
// service. Its errors never quote the value of a setting.
package cli
