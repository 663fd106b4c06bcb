// Command vmctl runs QEMU/KVM guests on two or more hosts, and fails them over to a surviving host
// when their host dies.
package main

import (
	"os"

	"vmctl/node/cli"
	"vmctl/node/registry/member"
)

func main() {
	if len(os.Args) == 2 && os.Args[1] == "etcd" { // only the agent starts it
		os.Exit(member.Main(os.Stdin, os.Stderr))
	}
	os.Exit(cli.Main(os.Args, os.Stdin, os.Stdout, os.Stderr))
}
