package cli

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"

	"vmctl/ha/golden"
)

const referenceHead = `# Command-line reference

<!-- Generated from the command tree. Do not edit; run: go test ./node/cli -run TestReference -update -->

This page lists every command with its flags. Each command prints the same text with ` + "`--help`" + `.
Flags can come before, between or after the arguments.
` + "`list` works for `ls`, `restart` for `reboot`, and `rm`, `remove` and `delete` for each other.\n" +
	"A new name that reads like a command needs `--` before it, as in `vmctl console token -- list`." + `
A group of flags that several commands share is described at the first of them.

`

// TestReference checks that docs/reference/cli.md matches the command tree.
func TestReference(t *testing.T) {
	app := newApp(nil, nil, nil)
	var page strings.Builder
	page.WriteString(referenceHead + app.Description + "\n\n## Global flags\n")
	writeFlagTable(&page, app.VisibleFlags())
	page.WriteString("\n## Commands\n")
	writeCommandTable(&page, "vmctl", app.VisibleCommands())
	described := describedFlags{}
	for _, command := range app.VisibleCommands() {
		writeCommand(&page, "vmctl", command, described)
	}
	golden.Compare(t, "../../../docs/reference/cli.md", page.String())
}

// writeCommand writes the sections of a command and its subcommands.
func writeCommand(w io.Writer, parent string, command *cli.Command, described describedFlags) {
	name, flags, subcommands := parent+" "+command.Name, command.VisibleFlags(), command.VisibleCommands()
	fmt.Fprintf(w, "\n%s %s\n\n%s.\n", ifElse(parent == "vmctl", "##", "###"), name, strings.ToUpper(command.Usage[:1])+command.Usage[1:])
	if len(subcommands) == 0 || len(flags) > 0 {
		synopsis := strings.TrimSpace(name + ifElse(len(flags) > 0, " [FLAGS] ", " ") + command.ArgsUsage)
		text := strings.TrimSpace(synopsis + "\n\n" + command.Description)
		lines := examples[strings.TrimPrefix(name, "vmctl ")]
		if !slices.Equal(lines, []string{name}) {
			text += "\n\nExamples:\n   " + strings.Join(lines, "\n   ")
		}
		fmt.Fprintf(w, "\n```text\n%s\n```\n", text)
	}
	described.write(w, name, flags)
	if len(subcommands) > 0 {
		writeCommandTable(w, name, subcommands)
	}
	for _, subcommand := range subcommands {
		writeCommand(w, name, subcommand, described)
	}
}

// describedFlags holds the flags that the page has described so far, by command.
type describedFlags map[string][]cli.Flag

const (
	// minSharedFlags keeps a reader from being sent elsewhere for a line or two.
	minSharedFlags = 3
	// unchangedDefault ends the help of a flag that changes an existing setting.
	unchangedDefault = " (default: unchanged)"
)

// write describes the flags of a command, except for those that it shares with the most similar earlier command.
func (d describedFlags) write(w io.Writer, command string, flags []cli.Flag) {
	own := flags
	similar := ""
	for _, earlier := range slices.Sorted(maps.Keys(d)) {
		rest := withoutFlags(flags, d[earlier])
		if len(rest) < len(own) && len(flags)-len(rest) >= minSharedFlags {
			own = rest
			similar = earlier
		}
	}

	d[command] = own
	if len(own) > 0 {
		writeFlagTable(w, own)
	}
	if similar == "" {
		return
	}

	var names []string
	remark := ""
	for _, flag := range withoutFlags(flags, own) {
		names = append(names, "`--"+flag.Names()[0]+"`")
		if strings.HasSuffix(flag.String(), unchangedDefault) {
			remark = ", without their defaults"
		}
	}
	anchor := strings.ReplaceAll(similar, " ", "-")
	fmt.Fprintf(w, "\nIt shares these flags with [`%s`](#%s)%s: %s.\n", similar, anchor, remark, strings.Join(names, ", "))
}

// withoutFlags returns the flags whose help is not that of one of the others.
func withoutFlags(flags, others []cli.Flag) []cli.Flag {
	known := map[string]bool{}
	for _, other := range others {
		withoutDefault, _, _ := strings.Cut(other.String(), " (default: ")
		known[other.String()] = true
		known[withoutDefault+unchangedDefault] = true
	}
	return slices.DeleteFunc(slices.Clone(flags), func(flag cli.Flag) bool { return known[flag.String()] })
}

func writeCommandTable(w io.Writer, parent string, commands []*cli.Command) {
	fmt.Fprint(w, "\n| Command | Description |\n|---|---|\n")
	for _, command := range commands {
		anchor := strings.ReplaceAll(parent+" "+command.Name, " ", "-")
		fmt.Fprintf(w, "| [`%s`](#%s) | %s |\n", command.Name, anchor, command.Usage)
	}
}

func writeFlagTable(w io.Writer, flags []cli.Flag) {
	fmt.Fprint(w, "\n| Flag | Description |\n|---|---|\n")
	for _, flag := range flags {
		// The help shows a flag as its names, a tab and its description. A repeatable flag has its
		// names twice: "--to X [ --to X ]".
		names, description, _ := strings.Cut(strings.ReplaceAll(flag.String(), "|", `\|`), "\t")
		names, _, repeatable := strings.Cut(names, " [ ")
		fmt.Fprintf(w, "| `%s`%s | %s |\n", names, ifElse(repeatable, " ...", ""), strings.ReplaceAll(description, "$", `\$`))
	}
}
