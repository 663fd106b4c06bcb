package cli

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"math"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"
)

// notInTheTree has the words that can follow "vmctl" in a design page: the process that package main
// starts by itself, and a constant of the repository format.
var notInTheTree = []string{"etcd", "repository"}

// TestManualCommandsParse checks each vmctl command in the manual against the command tree. That
// includes the examples in the help, which cli.md repeats.
func TestManualCommandsParse(t *testing.T) {
	root := os.DirFS("../..")
	pages := []string{"README.md", "SECURITY.md", "CONTRIBUTING.md", "CHANGELOG.md"}
	err := fs.WalkDir(root, "docs", func(path string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(path, ".md") {
			pages = append(pages, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	count := 0
	for _, page := range pages {
		text, err := fs.ReadFile(root, page)
		if err != nil {
			t.Fatal(err)
		}
		for _, command := range commandsInPage(string(text)) {
			if slices.Contains(notInTheTree, command.args[1]) && strings.HasPrefix(page, "docs/design/") {
				continue
			}
			count++
			if err := command.parse(); err != nil {
				t.Errorf("%s: `%s`: %v", page, strings.Join(command.args, " "), err)
			}
		}
	}
	if count == 0 {
		t.Error("the manual has no commands")
	}
	t.Logf("%d commands in %d pages", count, len(pages))
}

// quotedCommand is a command line in the manual.
type quotedCommand struct {
	args []string
	// inSentence allows the command to end early, as in "see `vmctl vm set --bus`".
	inSentence bool
}

// parse runs the real parser on a tree whose actions only check their arguments.
func (q quotedCommand) parse() error {
	app := newApp(nil, io.Discard, io.Discard)
	q.replaceActions(app.Commands)

	return runApp(context.Background(), app, q.withSampleValues(app))
}

func (q quotedCommand) replaceActions(commands []*cli.Command) {
	for _, command := range commands {
		isGroup := len(command.Subcommands) > 0 && len(command.Flags) == 0
		command.Before = nil
		command.After = nil
		command.Action = func(c *cli.Context) error {
			if isGroup && (c.Args().Present() || !q.inSentence) {
				return unknownCommand(c)
			}
			return q.checkArguments(c)
		}
		q.replaceActions(command.Subcommands)
	}
}

// flagForArgument has the flags that can take the place of a command's last argument.
var flagForArgument = map[string]string{
	"vmctl vm create": "file", "vmctl vm disk add": "from",
	"vmctl vm start": "label", "vmctl vm stop": "label", "vmctl vm kill": "label", "vmctl vm reboot": "label",
	"vmctl vm reset": "label", "vmctl vm pause": "label", "vmctl vm unpause": "label",
}

func (q quotedCommand) checkArguments(c *cli.Context) error {
	least, most := argumentRange(c.Command.ArgsUsage)
	switch {
	case q.inSentence, c.Command.Hidden: // the manual only names the hidden commands
		least = 0
	case c.IsSet(flagForArgument[c.Command.HelpName]), c.Bool("all"):
		least--
	}

	args := slices.DeleteFunc(c.Args().Slice(), func(arg string) bool { return arg == "..." })
	if len(args) < least || len(args) > most {
		return usageErrorf(c, "the arguments %q do not match %q", args, c.Command.ArgsUsage)
	}
	return nil
}

// argumentRange returns how many arguments a synopsis such as "VM [NAME]" allows.
func argumentRange(synopsis string) (least, most int) {
	synopsis, _, _ = strings.Cut(synopsis, " | ")
	synopsis, takesCommand := strings.CutSuffix(synopsis, "[-- COMMAND]")
	synopsis = strings.Replace(synopsis, " -- ", " ", 1)
	for word := range strings.FieldsSeq(synopsis) {
		most++
		if !strings.HasPrefix(word, "[") || !strings.HasSuffix(word, "]") {
			least++
		}
	}
	if takesCommand || strings.Contains(synopsis, "...") {
		most = math.MaxInt
	}
	return least, most
}

var valuePlaceholder = regexp.MustCompile(`^([A-Z]+|\$.+)$`)

// withSampleValues returns the command line with a number for each flag value that is a placeholder,
// as in "--cpus N", or that a sentence leaves out.
func (q quotedCommand) withSampleValues(app *cli.App) []string {
	args := slices.Clone(q.args)
	flags := app.Flags
	commands := app.Commands
	for i, arg := range q.args {
		if command := findCommand(commands, arg); command != nil {
			flags = slices.Concat(command.Flags, app.Flags)
			commands = command.Subcommands
		}

		flag := findFlag(flags, arg)
		if !strings.HasPrefix(arg, "-") || flag == nil || flagLength(flag, arg) == 1 {
			continue
		}
		hasValue := i+1 < len(args) && !strings.HasPrefix(args[i+1], "--")
		switch {
		case hasValue && valuePlaceholder.MatchString(args[i+1]):
			args[i+1] = "1"
		case !hasValue && q.inSentence:
			args[i] += "=1"
		}
	}
	return args
}

var (
	fencedBlock   = regexp.MustCompile("(?ms)^ *```(\\w*)\n(.*?)^ *```$")
	indentedBlock = regexp.MustCompile(`\n(\n {4}.*)+`)
	inlineCode    = regexp.MustCompile("`([^`]+)`")
	// shellPrompt matches "# ", "$ " and "node-a# ".
	shellPrompt = regexp.MustCompile(`^ *[\w@:~-]*[#$] `)
	// shellWord matches an operator, or a word with its quotes.
	shellWord = regexp.MustCompile(`"?\$\(|\d?[<>]+|[|&;)]|(?:'[^']*'|"[^"]*"|\$[^(\s]|[^\s|&;)<>$])+`)
)

// commandsInPage returns the vmctl commands in the code blocks and code spans of a Markdown page.
func commandsInPage(text string) []quotedCommand {
	var commands []quotedCommand
	for _, block := range fencedBlock.FindAllStringSubmatch(text, -1) {
		commands = append(commands, commandsInBlock(block[2], block[1] == "console")...)
	}

	text = fencedBlock.ReplaceAllString(text, "")
	for _, block := range indentedBlock.FindAllString(text, -1) {
		isSession := shellPrompt.MatchString(strings.TrimSpace(block))
		commands = append(commands, commandsInBlock(block, isSession)...)
	}

	for _, span := range inlineCode.FindAllStringSubmatch(text, -1) {
		line := strings.ReplaceAll(span[1], `\|`, "|") // a table needs the backslash
		commands = append(commands, commandsInLine(line, true)...)
	}
	return commands
}

// commandsInBlock skips the synopses of cli.md, and the output of a session, which has no prompt.
func commandsInBlock(block string, isSession bool) []quotedCommand {
	var commands []quotedCommand
	for line := range strings.Lines(strings.ReplaceAll(block, "\\\n", "")) {
		if strings.Contains(line, "[FLAGS]") || (isSession && !shellPrompt.MatchString(line)) {
			continue
		}
		commands = append(commands, commandsInLine(shellPrompt.ReplaceAllString(line, ""), false)...)
	}
	return commands
}

var (
	shellOperator = regexp.MustCompile(`^("?\$\(|\d?[<>]+|[|&;)])$`)
	// programCall matches the program, with what can precede it in a shell, a crontab or a unit.
	programCall = regexp.MustCompile(`^((sudo|watch|time|exec|if|then|do|until|while|!|ssh \S+|[A-Z_]+=\S*|([\d*/,-]+ ){5}\w+) )*` +
		`(ExecStart=)?(\./|dist/|/usr/bin/)?vmctl$`)
)

// commandsInLine splits a line as a shell does, and returns the commands whose program is vmctl.
func commandsInLine(line string, inSentence bool) []quotedCommand {
	statements := [][]string{nil}
	for _, word := range shellWord.FindAllString(line, -1) {
		if strings.HasPrefix(word, "#") || strings.HasPrefix(word, "(") { // a comment or a remark
			break
		}
		last := len(statements) - 1
		if !shellOperator.MatchString(word) {
			statements[last] = append(statements[last], strings.Trim(word, `'"`))
			continue
		}
		if strings.HasSuffix(word, "$(") {
			statements[last] = append(statements[last], "OUTPUT")
		}
		statements = append(statements, nil)
	}

	var commands []quotedCommand
	for _, words := range statements {
		for i := 1; i < len(words); i++ {
			if programCall.MatchString(strings.Join(words[:i], " ")) {
				args := append([]string{"vmctl"}, words[i:]...)
				commands = append(commands, quotedCommand{args: args, inSentence: inSentence})
				break
			}
		}
	}
	return commands
}

// TestWrongManualCommandsAreDetected proves that TestManualCommandsParse can fail.
func TestWrongManualCommandsAreDetected(t *testing.T) {
	block := func(line string) string { return "```sh\n" + line + "\n```\n" }
	for page, isValid := range map[string]bool{
		"See `vmctl vm`, `vmctl vm set --bus` and `vmctl vm set NAME --cpus N`.": true,
		"```console\n# vmctl --version\nvmctl version 1\n```\n":                  true,

		block("vmctl vm set web --description 'a | b' > log # a comment"): true,
		block("systemctl restart vmctl etcd && vmctl status"):             true,

		"Run `vmctl vm\nrevive web`.":         false,
		"Run `vmctl vm ls --nosuch`.":         false,
		"Run `vmctl vm show a b`.":            false,
		"Text.\n\n    node-a# vmctl statsu\n": false,

		block("vmctl vm"):                           false,
		block("sudo vmctl vm show"):                 false,
		block("vmctl vm set web --cpus"):            false,
		block("vmctl vm set web \\\n  --cpus two"):  false,
		block("token=$(vmctl console tokens name)"): false,
		block("true | ssh node-b vmctl nosuch"):     false,
	} {
		commands := commandsInPage(page)
		var err error
		for _, command := range commands {
			err = errors.Join(err, command.parse())
		}
		if len(commands) == 0 || (err == nil) != isValid {
			t.Errorf("%q has %d commands, with the error: %v", page, len(commands), err)
		}
	}
}
