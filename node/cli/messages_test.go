package cli

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// computedWord stands for a part of a message that is known only at run time.
const computedWord = "VALUE"

var (
	formatVerb       = regexp.MustCompile(`%[-+# 0-9.]*(\[\d+\])?[a-zA-Z]\w*`)
	commandInMessage = regexp.MustCompile("`(vmctl [^`]+)`")
)

// TestMessageCommandsParse checks each command that a message of the source quotes against the command tree.
func TestMessageCommandsParse(t *testing.T) {
	count := 0
	err := filepath.WalkDir("../..", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && strings.HasPrefix(entry.Name(), ".") && entry.Name() != "..":
			return fs.SkipDir
		case !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") || strings.HasSuffix(filepath.Dir(path), "test"):
			return nil
		}

		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		for _, command := range commandsInSource(file) {
			count++
			if err := command.parse(); err != nil {
				t.Errorf("%s: `%s`: %v", path, strings.Join(command.args, " "), err)
			}
		}
		return nil
	})
	if err != nil || count == 0 {
		t.Fatalf("%d commands were found: %v", count, err)
	}
	t.Logf("%d commands", count)
}

// commandsInSource leaves out the commands whose names are computed.
func commandsInSource(source ast.Node) (commands []quotedCommand) {
	ast.Inspect(source, func(node ast.Node) bool {
		expression, isExpression := node.(ast.Expr)
		if !isExpression {
			return true
		}
		text, others := flattenMessage(expression)
		if text == computedWord {
			return true
		}

		for _, match := range commandInMessage.FindAllStringSubmatch(formatVerb.ReplaceAllString(text, computedWord), -1) {
			commands = append(commands, commandsInLine(match[1], true)...)
		}
		for _, other := range others {
			commands = append(commands, commandsInSource(other)...)
		}
		return false
	})
	return slices.DeleteFunc(commands, hasComputedName)
}

// flattenMessage returns the text of a sum of strings, and its terms that are not literals.
func flattenMessage(expression ast.Expr) (text string, others []ast.Expr) {
	switch e := expression.(type) {
	case *ast.BasicLit:
		if e.Kind == token.STRING {
			text, _ = strconv.Unquote(e.Value) // the parser has checked it
			return text, nil
		}
	case *ast.BinaryExpr:
		if e.Op == token.ADD {
			left, leftOthers := flattenMessage(e.X)
			right, rightOthers := flattenMessage(e.Y)
			return left + right, append(leftOthers, rightOthers...)
		}
	}
	return computedWord, []ast.Expr{expression}
}

func hasComputedName(q quotedCommand) bool {
	commands := newApp(nil, nil, nil).Commands
	for _, word := range q.args[1:] {
		command := findCommand(commands, word)
		if command == nil {
			return len(commands) > 0 && strings.Contains(word, computedWord)
		}
		commands = command.Subcommands
	}
	return false
}

// TestWrongMessageCommandsAreDetected proves that TestMessageCommandsParse can fail.
func TestWrongMessageCommandsAreDetected(t *testing.T) {
	for source, isValid := range map[string]bool{
		"f(\"Run `vmctl vm set %[1]s --cpus %d`.\", name, 2)": true,
		"\"Run `vmctl vm show \" + name + \"`.\"":             true,
		"f(\"Run `vmctl vm revive %s`.\", name)":              false,
		"\"Run `vmctl vm show \" + name + \" --nosuch`.\"":    false,
		"\"See: \" + f(\"`vmctl vm show %s %s`\", a, b)":      false,
	} {
		expression, err := parser.ParseExpr(source)
		if err != nil {
			t.Fatal(err)
		}
		commands := commandsInSource(expression)
		if len(commands) != 1 || (commands[0].parse() == nil) != isValid {
			t.Errorf("%s has the commands %v; want one that is valid: %t", source, commands, isValid)
		}
	}
}
