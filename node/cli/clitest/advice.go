package clitest

import (
	"regexp"
	"slices"
	"strings"

	"vmctl/node/service/agenttest"
)

var (
	// printedCommand matches a command in backquotes, or on an indented line of its own.
	printedCommand = regexp.MustCompile("(?m)`(vmctl [^`]+)`|^ +(vmctl .+)$")
	placeholder    = regexp.MustCompile(`(^|[ =])[A-Z][A-Z:-]+( |$)`)
)

// Commands returns the commands that a text prints, in their order, and each once.
func Commands(text string) []string {
	var commands []string
	for _, match := range printedCommand.FindAllStringSubmatch(text, -1) {
		line := strings.Join(strings.Fields(match[1]+match[2]), " ")
		for command := range strings.SplitSeq(line, " && ") {
			if !slices.Contains(commands, command) {
				commands = append(commands, command)
			}
		}
	}
	return commands
}

// HasPlaceholder reports whether the user must fill in a word of a command, such as NAME.
func HasPlaceholder(command string) bool { return placeholder.MatchString(command) }

// Find returns the first command of a text that contains part, or "".
func Find(text, part string) string {
	for _, command := range Commands(text) {
		if strings.Contains(command, part) {
			return command
		}
	}
	return ""
}

// Follow runs, on a host, the first command of a text that contains part, and returns its output. It ends the test if there is no
// such command, or if it fails.
func Follow(host *agenttest.Agent, text, part string) string {
	host.T.Helper()
	command := Find(text, part)
	if command == "" {
		host.T.Fatalf("no command with %q is printed in:\n%s", part, text)
	}
	return MustRun(host, command)
}

// FollowAll runs all commands of a text that have no placeholder on a host, in their order, until one fails.
func FollowAll(host *agenttest.Agent, text string) error {
	for _, command := range slices.DeleteFunc(Commands(text), HasPlaceholder) {
		err := Run(host, command).Err()
		if err != nil {
			return err
		}
	}
	return nil
}
