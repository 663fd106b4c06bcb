package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func pendingFlag() cli.Flag {
	return &cli.BoolFlag{Name: "pending", Usage: "store what a running guest cannot take for its next 'vmctl vm start'", DisableDefaultText: true}
}

func discardPending(c *cli.Context, name string, hasOtherChanges bool) error {
	if hasOtherChanges {
		return usageErrorf(c, "give --discard-pending alone, and then the other changes")
	}
	v, err := agentClient(c).DiscardPending(c.Context, name)
	if err != nil {
		return err
	}
	return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "%s has no pending changes\n", v.Name) })
}

func printPending(w io.Writer, v api.VM) {
	for _, d := range v.Pending {
		fmt.Fprintf(w, "pending\t%s: %s -> %s at its next start\n", d.Field, tableCell(cmp.Or(d.From, "(unset)")), tableCell(cmp.Or(d.To, "(unset)")))
	}
}

// pendingKeys names the parts of a guest's spec that have pending changes.
func pendingKeys(v api.VM) string {
	var keys []string
	for _, d := range v.Pending {
		key, _, _ := strings.Cut(d.Field, ".")
		keys = append(keys, key)
	}
	return cmp.Or(strings.Join(slices.Compact(keys), ","), "-")
}
