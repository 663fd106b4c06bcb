package cli

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"vmctl/vm"
	"vmctl/vm/parse"
)

// ofOthers are what other tools call the flags of a guest.
var ofOthers = map[string]string{
	"vcpus": "--cpus", "smp": "--cpus", "cores": "--cpus", "ram": "--memory", "mem": "--memory", "import": "--image FILE",
	"size": "--disk SIZE", "network": "--nic bridge=BRIDGE", "net": "--nic bridge=BRIDGE", "bridge": "--nic bridge=BRIDGE", "mac": "--nic bridge=BRIDGE,mac=MAC",
	"graphics": "--display vnc", "vnc": "--display vnc", "cmdline": "--append",
}

// Flag is the flag that an unknown one stands for, as the end of a sentence; empty:
// there is none like it.
func Flag(c *cli.Context, name string) string {
	name, _, _ = strings.Cut(name, "=")
	if known := ofOthers[name]; known != "" && FindFlag(c.Command.Flags, "nic") != nil {
		return "; use " + known
	}
	for _, flag := range c.Command.Flags {
		if known := flag.Names()[0]; parse.Near(name, known) || len(name) == 1 && known[:1] == name {
			return "; did you mean --" + known + "?"
		}
	}
	return ""
}

// Switch says how a flag that is a switch gets the value that stands behind it, as the end
// of a sentence; empty: there is none of both.
func Switch(c *cli.Context, value string) string {
	if !slices.Contains([]string{"on", "off", "yes", "no", "true", "false"}, strings.ToLower(value)) {
		return ""
	}
	for _, flag := range c.Command.Flags {
		if _, is := flag.(*cli.BoolFlag); is && c.IsSet(flag.Names()[0]) {
			return "; write --" + flag.Names()[0] + "=" + value
		}
	}
	return ""
}

// asOthers are what other tools call commands.
var asOthers = map[string]string{
	"list": "ls", "delete": "rm", "remove": "rm", "undefine": "rm", "info": "show", "inspect": "show", "describe": "show", "dominfo": "show", "config": "show",
	"status": "show", "shutdown": "stop", "destroy": "kill", "poweroff": "kill", "suspend": "pause", "resume": "unpause", "edit": "set", "update": "set", "move": "migrate",
}

// inSteps are those that take two commands here.
var inSteps = map[string]string{
	"restart": "; use `vmctl vm stop NAME`, then `vmctl vm start NAME`",
	"reboot":  "; use `vmctl vm stop NAME`, then `vmctl vm start NAME`",
}

// MeantCommand is the command that an unknown one stands for, as the end of a sentence;
// empty: there is none like it. One of the same group comes first, then one of that name
// elsewhere.
func MeantCommand(c *cli.Context, word string) string {
	word = strings.ToLower(word)
	if steps := inSteps[word]; steps != "" && (c.Command.Name == "vm" || c.Command.Name == c.App.Name) {
		return steps
	}
	meant := cmp.Or(asOthers[word], word)
	for _, command := range c.Command.Subcommands {
		if !command.Hidden && (command.Name == meant || parse.Near(word, command.Name)) {
			return "; did you mean `" + strings.TrimSpace(c.Command.HelpName+" "+command.Name) + "`?"
		}
	}
	var found string
	for _, group := range c.App.Commands {
		if group.Name == meant {
			return "; did you mean `vmctl " + group.Name + "`?"
		}
		for _, command := range group.Subcommands {
			if command.Name == meant && !command.Hidden && (found == "" || group.Name == "vm") {
				found = "; did you mean `vmctl " + group.Name + " " + command.Name + "`?"
			}
		}
	}
	return found
}

// Word is the word of a disk or a network card that a value without one belongs to;
// empty: that is not known.
func Word(flag, value string) string {
	if flag == "disk" {
		switch _, err := vm.ParseSize(value); {
		case err == nil:
			return "size"
		case value == vm.FormatRaw || value == vm.FormatQcow2:
			return "format"
		case IsFile(value):
			return "image"
		}
		return ""
	}
	_, notMAC := net.ParseMAC(value)
	is := func(kind string) bool {
		_, err := os.Stat(filepath.Join("/sys/class/net", filepath.Base(value), kind))
		return err == nil
	}
	switch {
	case value == vm.NICUser || value == vm.NICBridge || value == vm.NICTap:
		return "type"
	case notMAC == nil:
		return "mac"
	case strings.HasPrefix(value, "tcp:") || strings.HasPrefix(value, "udp:"):
		return "forward"
	case strings.HasPrefix(value, "br") || strings.HasPrefix(value, "vmbr") || strings.HasPrefix(value, "virbr") || is("bridge"):
		return "bridge"
	case strings.HasPrefix(value, "tap") || is("tun_flags"):
		return "tap"
	}
	return ""
}

// IsFile says whether a value names a file, there or not: it has a directory or an ending.
func IsFile(value string) bool {
	end := strings.TrimPrefix(filepath.Ext(value), ".")
	_, err := os.Stat(value)
	return err == nil || strings.Contains(value, "/") || end != "" && strings.Trim(end[:1], "0123456789") != ""
}

// LacksWord says what to write for a value that stands without its word, or behind a
// wrong one.
func LacksWord(flag, value string) error {
	switch word := Word(flag, value); word {
	case "":
		return fmt.Errorf("%q is not key=value", value)
	case "image":
		return fmt.Errorf("%q is a file: write image=%s for a copy of it, or path=%s to use it where it is", value, value, value)
	default:
		return fmt.Errorf("%q is not key=value: write %s=%s", value, word, value)
	}
}
