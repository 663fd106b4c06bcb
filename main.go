// Command vmctl runs QEMU/KVM guests on two hosts and fails them over to the surviving host when
// one host dies.
package main

import (
	"os"

	"vmctl/node/cli"
)

func main() {
	os.Exit(cli.Main(os.Args, os.Stdin, os.Stdout, os.Stderr))
}
