// Runs one member of a memberlist cluster with the default LAN settings, for the `detection` benchmark:
//
//	memberlist-bench NAME [SEED]
//
// It prints `up ADDRESS` to standard output, followed by an `alive NAME MICROSECONDS` or `dead NAME MICROSECONDS` line
// for each membership change. Times are microseconds since the Unix epoch.
package main

import (
	"fmt"
	"io"
	"log"
	"os"
	"time"

	"github.com/hashicorp/memberlist"
)

type events struct{}

func report(what string, node *memberlist.Node) {
	fmt.Printf("%s %s %d\n", what, node.Name, time.Now().UnixMicro())
}

func (events) NotifyJoin(node *memberlist.Node)   { report("alive", node) }
func (events) NotifyLeave(node *memberlist.Node)  { report("dead", node) }
func (events) NotifyUpdate(node *memberlist.Node) {}

func main() {
	config := memberlist.DefaultLANConfig()
	config.Name = os.Args[1]
	config.BindAddr = "127.0.0.1"
	config.BindPort = 0
	config.AdvertiseAddr = "127.0.0.1"
	config.AdvertisePort = 0
	config.Events = events{}
	config.Logger = log.New(io.Discard, "", 0)
	list, err := memberlist.Create(config)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("up %s\n", list.LocalNode().Address())
	if len(os.Args) > 2 {
		if _, err := list.Join(os.Args[2:]); err != nil {
			log.Fatal(err)
		}
	}
	// Exit when the parent process closes standard input.
	_, _ = io.Copy(io.Discard, os.Stdin)
}
