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

// flagEquivalents maps the guest flags of other tools to their vmctl equivalents.
var flagEquivalents = map[string]string{
	"vcpus": "--cpus", "smp": "--cpus", "cores": "--cpus", "ram": "--memory", "mem": "--memory", "import": "--image FILE",
	"size": "--disk SIZE", "network": "--nic bridge=BRIDGE", "net": "--nic bridge=BRIDGE", "bridge": "--nic bridge=BRIDGE", "mac": "--nic bridge=BRIDGE,mac=MAC",
	"graphics": "--display vnc", "vnc": "--display vnc", "cmdline": "--append",
}

// suggestFlag returns a suggestion for an unknown flag, to be appended to an error message. It
// returns "" if no flag is similar.
func suggestFlag(c *cli.Context, name string) string {
	name, _, _ = strings.Cut(name, "=")
	if known := flagEquivalents[name]; known != "" && findFlag(c.Command.Flags, "nic") != nil {
		return "; use " + known
	}
	for _, flag := range c.Command.Flags {
		if known := flag.Names()[0]; parse.DifferByTypo(name, known) || len(name) == 1 && known[:1] == name {
			return "; did you mean --" + known + "?"
		}
	}
	return ""
}

// suggestBoolSyntax suggests --flag=value if value is a stray boolean such as "on" and a boolean
// flag was given. The result is appended to an error message, and is "" if there is no suggestion.
func suggestBoolSyntax(c *cli.Context, value string) string {
	if !slices.Contains([]string{"on", "off", "yes", "no", "true", "false"}, strings.ToLower(value)) {
		return ""
	}
	for _, flag := range c.Command.Flags {
		if _, isBool := flag.(*cli.BoolFlag); isBool && c.IsSet(flag.Names()[0]) {
			return "; write --" + flag.Names()[0] + "=" + value
		}
	}
	return ""
}

// commandEquivalents maps the command names of other tools to their vmctl equivalents.
var commandEquivalents = map[string]string{
	"list": "ls", "delete": "rm", "remove": "rm", "undefine": "rm", "info": "show", "inspect": "show", "describe": "show", "dominfo": "show", "config": "show",
	"status": "show", "shutdown": "stop", "destroy": "kill", "poweroff": "kill", "suspend": "pause", "resume": "unpause", "edit": "set", "update": "set", "move": "migrate",
}

// twoStepHints holds the suggestions for commands of other tools that take two commands in vmctl.
var twoStepHints = map[string]string{
	"restart": "; use `vmctl vm stop NAME`, then `vmctl vm start NAME`",
	"reboot":  "; use `vmctl vm stop NAME`, then `vmctl vm start NAME`",
}

// suggestCommand returns a suggestion for an unknown command, to be appended to an error message.
// It prefers a similar command in the current group to a command of that name elsewhere, and
// returns "" if there is neither.
func suggestCommand(c *cli.Context, typed string) string {
	typed = strings.ToLower(typed)
	if steps := twoStepHints[typed]; steps != "" && (c.Command.Name == "vm" || c.Command.Name == c.App.Name) {
		return steps
	}
	candidate := cmp.Or(commandEquivalents[typed], typed)
	for _, command := range c.Command.Subcommands {
		if !command.Hidden && (command.HasName(candidate) || parse.DifferByTypo(typed, command.Name)) {
			return "; did you mean `" + strings.TrimSpace(c.Command.HelpName+" "+command.Name) + "`?"
		}
	}
	var found string
	for _, group := range c.App.Commands {
		if group.Name == candidate {
			return "; did you mean `vmctl " + group.Name + "`?"
		}
		for _, command := range group.Subcommands {
			if command.HasName(candidate) && !command.Hidden && (found == "" || group.Name == "vm") {
				found = "; did you mean `vmctl " + group.Name + " " + command.Name + "`?"
			}
		}
	}
	return found
}

// guessOptionKey returns the disk or NIC option that a bare value probably belongs to, or "" if it
// cannot tell.
func guessOptionKey(flag, value string) string {
	if flag == "disk" {
		switch _, err := vm.ParseSize(value); {
		case err == nil:
			return "size"
		case value == vm.FormatRaw || value == vm.FormatQcow2:
			return "format"
		case looksLikeFile(value):
			return "image"
		}
		return ""
	}
	_, macErr := net.ParseMAC(value)
	hasSysfsEntry := func(kind string) bool {
		_, err := os.Stat(filepath.Join("/sys/class/net", filepath.Base(value), kind))
		return err == nil
	}
	switch {
	case value == vm.NICUser || value == vm.NICBridge || value == vm.NICTap:
		return "type"
	case macErr == nil:
		return "mac"
	case strings.HasPrefix(value, "tcp:") || strings.HasPrefix(value, "udp:"):
		return "forward"
	case strings.HasPrefix(value, "br") || strings.HasPrefix(value, "vmbr") || strings.HasPrefix(value, "virbr") || hasSysfsEntry("bridge"):
		return "bridge"
	case strings.HasPrefix(value, "tap") || hasSysfsEntry("tun_flags"):
		return "tap"
	}
	return ""
}

// looksLikeFile reports whether value is probably a file name: the file exists, or the name has a
// directory or an extension.
func looksLikeFile(value string) bool {
	ext := strings.TrimPrefix(filepath.Ext(value), ".")
	_, err := os.Stat(value)
	return err == nil || strings.Contains(value, "/") || ext != "" && strings.Trim(ext[:1], "0123456789") != ""
}

// missingKeyError returns the error for a disk or NIC value that has no key or the wrong key. The
// error suggests the correct form if possible.
func missingKeyError(flag, value string) error {
	switch optionKey := guessOptionKey(flag, value); optionKey {
	case "":
		return fmt.Errorf("%q is not key=value", value)
	case "image":
		return fmt.Errorf("%q is a file: write image=%s for a copy of it, or path=%s to use it where it is", value, value, value)
	default:
		return fmt.Errorf("%q is not key=value: write %s=%s", value, optionKey, value)
	}
}
