package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

func main() {
	if err := run(); err != nil {
		fmt.Println("burden:", err)
		os.Exit(1)
	}
}

// loadResult is the JSON response to a load request.
type loadResult struct {
	Took []float64 `json:"took"` // latency of each operation in microseconds, by the guest's clock
}

func run() error {
	b := &generator{}
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { respond(w, loadResult{}, nil) })
	mux.HandleFunc("/write", func(w http.ResponseWriter, r *http.Request) {
		result, err := b.write(intParam(r, "size"), intParam(r, "depth"), r.FormValue("random") == "true", durationParam(r))
		respond(w, result, err)
	})
	mux.HandleFunc("/sqlite", func(w http.ResponseWriter, r *http.Request) {
		result, err := b.transactions(durationParam(r))
		respond(w, result, err)
	})
	mux.HandleFunc("/dirty", func(w http.ResponseWriter, r *http.Request) {
		respond(w, loadResult{}, b.dirty(intParam(r, "memory"), dirtyConfig{intParam(r, "rate"), intParam(r, "together")}))
	})
	mux.HandleFunc("/talk", func(w http.ResponseWriter, r *http.Request) {
		respond(w, loadResult{}, startDatagrams(r.FormValue("to"), intParam(r, "rate")))
	})
	mux.HandleFunc("/poweroff", func(w http.ResponseWriter, _ *http.Request) { _ = unix.Reboot(unix.LINUX_REBOOT_CMD_POWER_OFF) })
	return http.ListenAndServe(":80", mux)
}

// generator holds the state that persists between requests.
type generator struct {
	sqlite *sqlite
	writer *dirtier
}

// intParam returns a query parameter as an integer, or 0 if it is not a number.
func intParam(r *http.Request, name string) int {
	n, _ := strconv.Atoi(r.FormValue(name))
	return n
}

func durationParam(r *http.Request) time.Duration {
	s, _ := strconv.ParseFloat(r.FormValue("seconds"), 64)
	return time.Duration(s * float64(time.Second))
}

func respond(w http.ResponseWriter, result loadResult, err error) {
	if err != nil {
		fmt.Println("burden:", err)
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(result)
}
