package cli

import (
	"bufio"
	"fmt"
	"image"
	"image/color"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/pquerna/otp/totp"
	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/web"
)

// accountSetTOTP adds, replaces or removes a user's second factor. Only a new user is asked for a password.
func accountSetTOTP(c *cli.Context, gate api.AccessClient, a api.Account) error {
	all, err := gate.Accounts(c.Context)
	if err != nil {
		return err
	}

	input := scanLines(c.App.Reader)
	isNew := !slices.ContainsFunc(all, func(other api.Account) bool { return other.Name == a.Name })
	switch terminal := terminalFile(c.App.Reader); {
	case isNew && !c.Bool("totp"):
		return api.Errorf(api.NotFound, "no user is named %q", a.Name).WithHint("`vmctl console ls` lists them.")
	case isNew && terminal != nil:
		a.Secret, err = promptPassword(terminal, c.App.ErrWriter)
	case isNew:
		a.Secret, err = readAnswer(input, "the password")
	}
	a.ChangeTOTP = &api.TOTPChange{Remove: true}
	if err == nil && c.Bool("totp") {
		a.ChangeTOTP, err = enrolTOTP(c, input, a.Name)
	}
	if err == nil {
		a, err = gate.SetAccount(c.Context, a)
	}
	if err != nil {
		return err
	}
	reportExpiry(c, a.Name, a.Expires)
	return printResult(c, a, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s has the role %s and %s second factor\n", a.Name, web.RoleDisplayName(a.Role), ifElse(a.TOTP, "a", "no"))
		if a.Recovery != nil {
			fmt.Fprintln(w, "Each of these recovery codes replaces the app for one login. They are not shown again:")
			fmt.Fprintln(w, strings.Join(a.Recovery.Codes, "\n"))
		}
	})
}

// enrolTOTP shows a new seed, and reads the code that the user's app makes from it.
func enrolTOTP(c *cli.Context, input *bufio.Scanner, user string) (*api.TOTPChange, error) {
	key, err := web.NewTOTPKey(c.Context, agentClient(c), user)
	if err != nil {
		return nil, err
	}
	if isTerminal(c.App.ErrWriter) {
		drawQRCode(terminalFile(c.App.ErrWriter), key.QRCode) // past the filter for escape sequences
	}
	fmt.Fprintf(c.App.ErrWriter, "Add this key to an authenticator app: %s\n", key.Secret)
	change := &api.TOTPChange{Secret: key.Secret}
	terminal := terminalFile(c.App.Reader)
	if terminal == nil {
		change.Code, err = readAnswer(input, "the app's code")
		return change, err
	}
	typed, err := promptSecrets(terminal, c.App.ErrWriter, "Code from the app: ")
	if err == nil && !totp.Validate(strings.ReplaceAll(typed[0], " ", ""), key.Secret) { // a typo should not cost another scan
		typed, err = promptSecrets(terminal, c.App.ErrWriter, "That code does not match. Try again: ")
	}
	if err == nil {
		change.Code = typed[0]
	}
	return change, err
}

func readAnswer(input *bufio.Scanner, what string) (string, error) {
	line, err := readLine(input)
	if err != nil {
		return "", api.Errorf(api.Usage, "read %s: %v, so nothing was changed", what, err)
	}
	return line, nil
}

// drawQRCode prints two rows of modules in each line, black on white whatever the terminal's theme.
func drawQRCode(out io.Writer, picture image.Image) {
	const quietZone = 4
	dark := func(x, y int) int {
		if image.Pt(x, y).In(picture.Bounds()) && color.GrayModel.Convert(picture.At(x, y)) == (color.Gray{}) {
			return 1
		}
		return 0
	}
	area, blocks := picture.Bounds().Inset(-quietZone), []rune(" ▀▄█")
	for y := area.Min.Y; y < area.Max.Y; y += 2 {
		var line []rune
		for x := area.Min.X; x < area.Max.X; x++ {
			line = append(line, blocks[dark(x, y)+2*dark(x, y+1)])
		}
		fmt.Fprintf(out, "\x1b[30;107m%s\x1b[0m\n", string(line))
	}
}
