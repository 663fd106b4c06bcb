package cli

import (
	"fmt"
	"io"

	"vmctl/node/api"
)

// printPromotionAdvice explains how to fail guests over manually and what each guest would lose.
// The text is kept short, because an operator reads it during an outage.
func printPromotionAdvice(w io.Writer, promotions ...api.ManualFailoverAdvice) {
	if len(promotions) == 0 {
		return
	}
	peer := promotions[0].PeerOff
	if why := promotions[0].CutOff; why != "" {
		fmt.Fprintf(w, "%s. Check its cable and network switch first: once they are fixed, no command is needed.\n\n", why)
	}
	fmt.Fprintf(w, "Is host %s switched off? Check it. If it is off, run on this host:\n\n", peer)
	for _, o := range promotions {
		fmt.Fprintf(w, "    %s\n      %s.\n", o.Command, o.Cost)
	}
	fmt.Fprintf(w, "\nDo not do this if %s is still running: two copies of a guest would write, and both would be damaged.\n", peer)
	fmt.Fprintf(w, "Alternatively, switch %s on again; then no command is needed. If you do run the command, switch that host on only once it can reach this one.\n\n", peer)
}
