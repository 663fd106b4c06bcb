package packages

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// renderManPage returns the roff source of vmctl(8): a hand-written head and tail around the --help
// output of every command.
func renderManPage(ctx context.Context, program, root string, date time.Time) ([]byte, error) {
	var page bytes.Buffer
	fmt.Fprintf(&page, ".TH VMCTL 8 %s vmctl \"System administration\"\n", date.Format(time.DateOnly))
	files := filepath.Join(root, "packaging", "package", "files")
	head, err := os.ReadFile(filepath.Join(files, "vmctl.8.head"))
	if err != nil {
		return nil, fmt.Errorf("write the manual page: %w", err)
	}
	page.Write(head)
	page.WriteString(".SH COMMANDS\n")
	if err := describeCommands(ctx, &page, program, nil); err != nil {
		return nil, fmt.Errorf("write the manual page: %w", err)
	}
	tail, err := os.ReadFile(filepath.Join(files, "vmctl.8.tail"))
	if err != nil {
		return nil, fmt.Errorf("write the manual page: %w", err)
	}
	page.Write(tail)
	return page.Bytes(), nil
}

// maxCommandDepth limits the recursion in case the binary lists subcommands endlessly.
const maxCommandDepth = 4

func describeCommands(ctx context.Context, page *bytes.Buffer, program string, parent []string) error {
	listed, err := commandOutput(ctx, "", program, append(parent, "--generate-bash-completion")...)
	if err != nil {
		return err
	}
	for name := range strings.FieldsSeq(listed) {
		if name == "help" || name == "h" || len(parent) == maxCommandDepth {
			continue
		}
		command := append(parent[:len(parent):len(parent)], name)
		help, err := commandOutput(ctx, "", program, append(command, "--help")...)
		if err != nil {
			return err
		}
		fmt.Fprintf(page, ".SS \"vmctl %s\"\n%s", strings.Join(command, " "), helpToRoff(help))
		if !strings.Contains(help, "\nCOMMANDS:") {
			continue // Completion would list the values of its arguments.
		}
		if err := describeCommands(ctx, page, program, command); err != nil {
			return err
		}
	}
	return nil
}

// helpToRoff converts a command's --help output to roff. The summary in the NAME section becomes a
// paragraph, and the rest is preformatted.
func helpToRoff(help string) string {
	var text strings.Builder
	name, rest, _ := strings.Cut(strings.TrimPrefix(help, "NAME:\n"), "\n")
	if _, usage, ok := strings.Cut(name, " - "); ok {
		text.WriteString(escapeRoff(usage) + "\n")
	}
	text.WriteString(".PP\n.nf\n")
	for line := range strings.Lines(strings.Trim(rest, "\n") + "\n") {
		text.WriteString(escapeRoff(strings.TrimRight(line, " \n")) + "\n")
	}
	text.WriteString(".fi\n")
	return text.String()
}

var roffEscaper = strings.NewReplacer(`\`, `\e`, "-", `\-`, "`", `\(ga`, "'", `\(aq`)

func escapeRoff(line string) string {
	line = roffEscaper.Replace(line)
	if strings.HasPrefix(line, ".") {
		return `\&` + line
	}
	return line
}
