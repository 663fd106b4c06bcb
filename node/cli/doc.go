// Package cli is the command line: one file per verb, one map of exit codes.
//
// It speaks to the agent through node/api only, never to the database. It must
// not decide anything about guests; it turns words into calls and answers into
// tables or JSON.
//
// Invariants: results go to standard output, messages to standard error; the
// exit code says what class of failure it was (exit.go); flags may stand
// before or after the arguments.
//
// # Talk (files talk*.go)
//
// This part is how commands speak with their user: arguments and flags as they are
// meant, results as tables or JSON, progress on a line, questions.
//
// # Backups (files backups*.go)
//
// This part is `vmctl backup`: a file a verb.
//
// # Awsconfig (files awsconfig*.go)
//
// This part finds the settings for an S3 bucket where the AWS CLI finds them: in
// options, in the environment and in the profiles of ~/.aws.
//
// It reads only the environment and files. It runs no program and asks no server for
// credentials, least of all an instance metadata service. Its errors quote no value.
//
// # Balance (files balance*.go)
//
// This part is `vmctl balance`, of guests and of services.
//
// # Console (files console*.go)
//
// This part is `vmctl console`: the web console, its users and tokens.
//
// # Exports (files exports*.go)
//
// This part is `vmctl export` and `vmctl import`: guests in files, on disks, from other
// hypervisors and from running machines.
//
// # History (files history*.go)
//
// This part makes one history of the events of two nodes.
//
// # Images (files images*.go)
//
// This part has the commands for images that are fetched from the network.
//
// # Item (files item*.go)
//
// This part reads what describes one disk or one network card on the command line.
//
// # Login (files login*.go)
//
// This part is about people who log in to a guest: the flags by which cloud-init hears of
// them, and the way there.
//
// # Meant (files meant*.go)
//
// This part guesses what people mean who write a command, a flag or a value as another tool
// has it, or slip.
//
// # Order (files order*.go)
//
// This part puts the words of a command line into the order that its parser wants, so that
// people may give flags before, between and after the arguments.
//
// # Snapshots (files snapshots*.go)
//
// This part is `vmctl snapshot`: a file a verb.
//
// # Top (files top*.go)
//
// This part is `vmctl top`: what hosts and guests take just now.
package cli
